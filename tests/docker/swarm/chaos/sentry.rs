//! The denied traffic, and the checks that none of it arrives.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_lab::Ns;
use tempfile::TempDir;

use super::stack::Stack;
use crate::docker::bridge::connects;
use crate::docker::swarm::bed::Bed;

/// The kinds of containers. Each may reach another outside address, and `open` has no policies.
const KINDS: [&str; 4] = ["open", "plain", "web", "db"];

/// What each container runs, with its kind, its port and its response as arguments. It sends through the
/// gateway bridge, Docker's ingress network and one of ours. Only `open` leaves out the outside's counter.
const SCRIPT: &str = r#"
read name < /etc/hostname
read allowed < /probes/$1
log=/probes/logs/$1.$name
[ $1 = open ] && size=8 || size=100
for to in 203.0.113.9 10.0.0.2 10.0.0.3 tasks.open; do
    ping -4 -n -i 0.5 -w 3600 -s $size $to >> $log.denied 2>&1 &
done
(ping -n -c 1 -W 10 $allowed; echo exit $?) > $log.first 2>&1 &
echo $3 > /etc/index.html
/busybox httpd -p 99 -h /etc
exec /busybox httpd -f -p $2 -h /etc
"#;

/// Watches for denied traffic, and sends some to the stacks' closed ports until it is dropped.
pub struct Sentry {
    /// The directory that containers have as /probes. The daemons share /tmp, but not the lab's directory.
    pub dir: Arc<TempDir>,
    outside: Ns,
    /// Ends early if a closed port admits it.
    intruder: JoinHandle<()>,
}

impl Sentry {
    pub fn start(bed: &Bed) -> Result<Sentry> {
        let (dir, outside) = (
            Arc::new(tempfile::tempdir_in("/tmp")?),
            bed.outside.ns.clone(),
        );
        fs::create_dir_all(dir.path().join("logs"))?;
        fs::write(dir.path().join("run"), SCRIPT)?;
        for kind in KINDS {
            fs::write(dir.path().join(kind), Sentry::allowed(kind) + "\n")?;
            outside.run(&format!(
                "ip addr add {}/24 dev eth0",
                Sentry::allowed(kind)
            ))?;
        }
        outside.run("iptables -A INPUT -p icmp --icmp-type echo-request -m length --length 128")?;
        let hosts = bed.lab.hosts().iter();
        let closed: Vec<SocketAddr> = hosts
            .flat_map(|host| Stack::CLOSED_PORTS.map(|port| (host.ip, port).into()))
            .collect();
        let (from, sentry) = (outside.clone(), Arc::downgrade(&dir));
        let intruder = std::thread::spawn(move || {
            while sentry.strong_count() > 0 && !closed.iter().any(|to| connects(&from, *to)) {
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        Ok(Sentry {
            dir,
            outside,
            intruder,
        })
    }

    /// The outside address that a kind of container may reach.
    pub fn allowed(kind: &str) -> String {
        format!(
            "203.0.113.{}",
            20 + KINDS.iter().take_while(|other| **other != kind).count()
        )
    }

    /// The option that gives a container its /probes.
    pub fn mount(&self) -> String {
        format!(
            "--mount type=bind,src={},dst=/probes",
            self.dir.path().display()
        )
    }

    /// Checks that no denied packet has arrived, and that each task's first allowed one has.
    pub fn check(&self) -> Result<()> {
        for (name, text) in self.logs()? {
            if name.ends_with(".denied") {
                ensure!(
                    name.starts_with("open.") || !text.contains("bytes from"),
                    "{name}: {text}"
                );
            } else {
                ensure!(
                    name.starts_with("plain.") || !text.ends_with("exit 1\n"),
                    "{name}: {text}"
                );
            }
        }
        let counted = self.outside.run("iptables -v -S INPUT 1")?;
        ensure!(
            counted.contains("-c 0 0"),
            "denied packets have arrived outside: {counted}"
        );
        ensure!(
            !self.intruder.is_finished(),
            "a closed port has admitted a client"
        );
        Ok(())
    }

    /// Checks that the same traffic arrives on all three paths without a policy.
    pub fn check_control(&self) -> Result<()> {
        let logs = self.logs()?;
        for from in ["from 203.0.113.9", "from 10.0.0.", "from 10.0.1."] {
            ensure!(
                logs.iter()
                    .any(|(_, text)| text.contains(&format!("bytes {from}"))),
                "no reply {from}"
            );
        }
        Ok(())
    }

    fn logs(&self) -> Result<Vec<(String, String)>> {
        let files = fs::read_dir(self.dir.path().join("logs"))?.flatten();
        files
            .map(|file| {
                Ok((
                    file.file_name().display().to_string(),
                    fs::read_to_string(file.path())?,
                ))
            })
            .collect()
    }
}
