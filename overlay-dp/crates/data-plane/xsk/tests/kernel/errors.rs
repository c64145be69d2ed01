//! Each failure has its own error, and doesn't get in the way of the next attempt.

use std::thread;
use std::time::{Duration, Instant};

use overlay_xsk::{Xsk, XskConfig, XskError};

use crate::lab::{Bound, Peer, TIMEOUT, XSK, frame, in_lab, ip, small};
use crate::sys::XdpMode;

#[test]
fn a_taken_queue_is_busy_and_a_released_one_is_not() {
    in_lab(|| {
        let first = Xsk::bind(&small()).unwrap();
        let start = Instant::now();
        let error = Xsk::bind(&small()).unwrap_err();
        assert!(matches!(error, XskError::Busy { queue: 0, .. }), "{error}");
        // The retries take half a second. This only checks that they are bounded.
        assert!(start.elapsed() < TIMEOUT);
        drop(first);
        for _ in 0..10 {
            drop(Xsk::bind(&small()).unwrap());
        }
        // The queue is freed while the second socket waits for it.
        let first = Xsk::bind(&small()).unwrap();
        let releaser = thread::spawn(move || {
            thread::sleep(Duration::from_millis(100));
            drop(first);
        });
        let mut second = Bound::new(&small(), XdpMode::Native);
        releaser.join().unwrap();
        Peer::open().send(&frame(1));
        assert!(
            second.receive(1) == [frame(1)],
            "it works after all those binds"
        );
    });
}

#[test]
fn a_missing_interface_or_queue_is_named() {
    in_lab(|| {
        let error = Xsk::bind(&XskConfig {
            ifindex: 9999,
            ..small()
        })
        .unwrap_err();
        assert!(
            matches!(error, XskError::NoDevice { ifindex: 9999 }),
            "{error}"
        );
        let error = Xsk::bind(&XskConfig {
            queue: 77,
            ..small()
        })
        .unwrap_err();
        assert!(
            matches!(error, XskError::NoQueue { queue: 77, .. }),
            "{error}"
        );
        let error = Xsk::bind(&XskConfig {
            frame_count: 3,
            ..small()
        })
        .unwrap_err();
        assert!(matches!(error, XskError::Config(_)), "{error}");
    });
}

#[test]
fn a_deleted_interface_is_an_error_of_flush() {
    in_lab(|| {
        let mut xsk = Xsk::bind(&small()).unwrap();
        ip(&format!("link del {XSK}"));
        xsk.tx().reserve().unwrap().commit(60).unwrap();
        let error = xsk.tx().flush().unwrap_err();
        assert!(matches!(error, XskError::NoDevice { .. }), "{error}");
        assert_eq!(xsk.rx().receive(1, |_| ()), 0);
    });
}

#[test]
fn a_socket_can_move_to_another_thread() {
    fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<Xsk>();
}
