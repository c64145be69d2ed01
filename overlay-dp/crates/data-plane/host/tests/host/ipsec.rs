//! Which IPsec policies cover tunnels.

use std::time::Duration;

use overlay_host::ipsec::{Policies, PolicyChanges};
use tokio::time::timeout;

use crate::support::{NsExt, ip, namespace};

#[test]
fn only_a_certain_exemption_overrides_a_policy_that_may_apply() {
    const ALL: &str = "dst 192.0.2.0/24 dir out priority 10 ESP";
    let cases: [(&[&str], bool); 16] = [
        (&[], false),
        (&[ALL], true),
        (&["src 192.0.2.7 dst 198.51.100.1 dir in ESP"], true),
        (&["dst 192.0.2.7 dir out action block"], true),
        (&["dst 192.0.2.7 proto udp dport 4789 dir out ESP"], true),
        (&["dst 192.0.2.7 proto udp sport 50000 dir out ESP"], true),
        (&["dst 192.0.2.7 dir out mark 7 ESP"], true),
        (&["dst 0.0.0.0/0 dir out mark 7 ESP"], false),
        (&["dst 192.0.2.7 dir out if_id 7 ESP"], false),
        (
            &[
                "dst 192.0.2.7 proto udp dport 9 dir out ESP",
                "dst 192.0.2.7 proto tcp dir out ESP",
            ],
            false,
        ),
        (
            &[
                "dst 192.0.2.8 dir out ESP",
                "src 10.0.0.1 dst 192.0.2.7 dir out ESP",
            ],
            false,
        ),
        (
            &[
                "dst 192.0.2.7 dir in ESP",
                "src 192.0.2.7 dir fwd ESP",
                "dst ::/0 dir out ESP",
            ],
            false,
        ),
        (&[ALL, "dst 192.0.2.7 dir out priority 5"], false),
        (&[ALL, "dst 192.0.2.7 dir out priority 10"], true),
        (&[ALL, "dst 192.0.2.7 dir out priority 5 mark 7"], true),
        (&[ALL, "src 192.0.2.7 dir in priority 5"], true),
    ];
    let h = namespace("h");
    h.block_on(async || {
        let changes = PolicyChanges::subscribe().unwrap();
        let (local, remote) = (ip("198.51.100.1"), ip("192.0.2.7"));
        for (policies, covers) in cases {
            h.ip("xfrm policy flush");
            while timeout(Duration::from_millis(10), changes.wait())
                .await
                .is_ok()
            {}
            for policy in policies {
                let policy = policy.replace("ESP", "tmpl proto esp mode transport");
                h.ip(&format!("xfrm policy add {policy}"));
                let changed = timeout(Duration::from_secs(10), changes.wait());
                changed.await.unwrap();
            }
            let read = Policies::read(4789).unwrap();
            assert_eq!(read.may_cover(local, remote), covers, "{policies:?}");
        }
    });
}
