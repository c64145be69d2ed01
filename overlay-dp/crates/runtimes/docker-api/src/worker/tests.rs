//! Reads a file that Docker 28.5 has written during the last of these commands:
//!
//! ```text
//! service create --name done --replicas 12 --restart-condition none …
//! service create --name job --mode replicated-job --endpoint-mode dnsrr --network net …
//! service create --name web --network name=net,alias=www -p 8080:80 -p 53:5353/udp \
//!     -p mode=host,published=9090,target=90 --env PADDING=<more than a page> …
//! service update --publish-rm 5353/udp --publish-add 8443:443 web
//! ```

use std::cell::Cell;
use std::os::unix::fs::FileExt as _;

use super::*;

const SAMPLE: &[u8] = include_bytes!("tasks.db");
const NET: &str = "jbfd350k5150qawsvrgym7pnp";
const WEB: &str = "pk8iz3b8piszy6y3icowbj09q";
const JOB: &str = "wnbjy5l06u3owx5cpskzkfvza";
/// The first and the last key.
const DONE: [&str; 2] = ["066lnl8y5ldqym1i96bunyw1p", "x6wpjg19bse5qr0jdqz8qqsyd"];

fn sample() -> File {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(SAMPLE, 0).unwrap();
    file
}

#[test]
fn a_task_has_its_own_ports_names_and_state() {
    let file = sample();
    let read = |id| read_task(&file, id).unwrap();
    let (web, job) = (read(WEB).unwrap(), read(JOB).unwrap());
    let mut ports = Vec::from_iter(
        web.ports
            .iter()
            .map(|port| (port.published_port, port.target_port, &*port.protocol)),
    );
    ports.sort_unstable();
    assert_eq!(ports, [(53, 5353, "udp"), (8080, 80, "tcp")]);
    let expected = TaskNetwork {
        ips: vec![[10, 77, 0, 3].into()],
        aliases: vec!["www".to_owned()],
        vip: Some([10, 77, 0, 2].into()),
    };
    assert_eq!((web.is_over, &web.networks[NET]), (true, &expected));
    assert_eq!((job.is_over, job.networks[NET].vip), (false, None));
    assert!(DONE.iter().all(|id| read(id).unwrap().is_over));
    assert!(["", "m", "z"].iter().all(|id| read(id).is_none()));
}

#[test]
fn only_the_file_that_docker_holds_can_say_that_a_task_is_deleted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().write_all_at(SAMPLE, 0).unwrap();
    let read = |id: &str| read_tasks(file.path(), [id.to_owned()]);
    assert!(read(WEB).unwrap()[WEB].is_some());
    let error = read("new").unwrap_err().to_string();
    assert!(error.contains("no longer writes"), "{error}");
    // This is what Docker's database does. Another test's child may still have a copy of the reader's lock.
    file.as_file().lock().unwrap();
    assert_eq!(read("new").unwrap()["new"], None);
}

#[test]
fn a_read_starts_over_after_a_commit() {
    let (file, reads) = (sample(), Cell::new(0));
    let result = bolt::view(&file, |_, _| {
        // This is the id of the transaction in the first meta page.
        file.write_all_at(&u64::MAX.to_ne_bytes(), 64)?;
        anyhow::ensure!(reads.replace(reads.get() + 1) > 0, "a page was overwritten");
        Ok(reads.get())
    });
    assert_eq!(result.unwrap(), 2);
}

#[test]
fn damage_is_an_error_and_no_panic() {
    let (file, mut errors) = (sample(), 0);
    let headers = (0..SAMPLE.len()).filter(|offset| offset % 4096 < 128);
    for offset in headers {
        file.write_all_at(&[!SAMPLE[offset]], offset as u64)
            .unwrap();
        errors += usize::from(read_task(&file, WEB).is_err());
        file.write_all_at(&[SAMPLE[offset]], offset as u64).unwrap();
    }
    assert!(errors > 0);
    for length in [2 * 4096, 0] {
        file.set_len(length).unwrap();
        assert!(read_task(&file, WEB).is_err());
    }
}
