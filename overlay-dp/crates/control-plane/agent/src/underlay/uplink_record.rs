//! `uplink.json`: this host's address and where it was, so that the next start keeps to them.

use std::net::IpAddr;

use anyhow::Result;
use overlay_host::{PreviousUplink, Uplink};
use overlay_storage::JsonFile;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::options::Options;

const FILE: &str = "uplink.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// `--iface` at that time. The address may have moved to another interface since.
    iface: Option<String>,
    #[serde(flatten)]
    uplink: PreviousUplink,
}

/// Keeps the file up to date, in a task of its own.
pub struct UplinkRecorder(watch::Sender<Record>);

impl UplinkRecorder {
    /// Saves the uplink that the agent starts with.
    ///
    /// # Errors
    /// Returns an error if the file can't be written.
    pub fn start(options: &Options, uplink: &Uplink) -> Result<UplinkRecorder> {
        let record = Record {
            iface: options.iface.clone(),
            uplink: uplink.as_previous(),
        };
        let dir = options.instance.state_dir();
        let file = JsonFile::new(&dir, FILE)?;
        if file.load()? != Some(record.clone()) {
            file.save(&Some(record.clone()))?;
        }
        let (sender, mut latest) = watch::channel(record);
        tokio::spawn(async move {
            while latest.changed().await.is_ok() {
                let (file, record) = (file.clone(), Some(latest.borrow_and_update().clone()));
                if let Ok(Err(error)) = spawn_blocking(move || file.save(&record)).await {
                    tracing::error!("{error:#}");
                }
            }
        });
        Ok(UplinkRecorder(sender))
    }

    /// Saves the uplink soon, if it has changed.
    pub fn record(&self, uplink: &Uplink) {
        let new = uplink.as_previous();
        self.0
            .send_if_modified(|record| std::mem::replace(&mut record.uplink, new.clone()) != new);
    }
}

/// What the last agent used, unless the options now ask for something else. Releases up to 0.2.0
/// leave no file, but `released`: the uplink's name in the journal, and the address in the cluster
/// state.
///
/// # Errors
/// Returns an error if the file is damaged.
pub fn load(
    options: &Options,
    released: Option<(String, IpAddr)>,
) -> Result<Option<PreviousUplink>> {
    let dir = options.instance.state_dir();
    if !dir.exists() {
        return Ok(None);
    }
    let record: Option<Record> = JsonFile::new(&dir, FILE)?.load()?;
    let record = record.or(released.map(|(holder, addr)| Record {
        iface: None,
        uplink: PreviousUplink {
            holder,
            addr,
            public: None,
            is_vpn: false,
        },
    }));
    let record = record.filter(|it| it.applies(options.iface.as_ref(), options.advertise));
    Ok(record.map(|it| it.uplink))
}

impl Record {
    fn applies(&self, iface: Option<&String>, advertise: Option<IpAddr>) -> bool {
        let was = &self.uplink;
        iface.is_none_or(|name| Some(name) == self.iface.as_ref() || *name == was.holder)
            && advertise.is_none_or(|ip| ip == was.addr || Some(ip) == was.public)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    #[test]
    fn other_options_make_the_agent_choose_again() {
        let text = r#"{"iface":"eth0","holder":"br0","addr":"10.0.0.1","public":"192.0.2.1","is_vpn":false}"#;
        let record: Record = serde_json::from_str(text).unwrap();
        for (iface, advertise, applies) in [
            (None, "", true),
            (Some("eth0"), "192.0.2.1", true),
            (Some("br0"), "10.0.0.1", true),
            (Some("eth1"), "", false),
            (None, "10.0.0.2", false),
        ] {
            let found = record.applies(iface.map(str::to_owned).as_ref(), advertise.parse().ok());
            assert_eq!(found, applies, "{iface:?} {advertise}");
        }
    }

    #[test]
    fn what_release_0_3_0_wrote_is_read() {
        let Record { iface, uplink } =
            samples::load::<Option<Record>>("0fd87a7e/h1", FILE).unwrap();
        assert_eq!(
            (iface.as_deref(), &uplink.holder[..]),
            (Some("eth0"), "eth0")
        );
        assert_eq!(uplink.addr, IpAddr::from([172, 31, 1, 5]));
        assert_eq!(uplink.public, Some([198, 51, 100, 1].into()));
    }
}
