//! Decides when `auto` uses XDP on the uplink: only if `overlay-dp datapath try` has shown that
//! this particular card carries frames with it, and is faster. Some drivers accept a program but
//! drop what it redirects, and some slow down the host's own traffic.

use std::fmt;
use std::path::Path;

use anyhow::Result;
use overlay_core::datapath::{HookKind, Speed};
use overlay_core::model::MacAddr;
use overlay_host::{Uplink, XdpFeatures, offload};
use overlay_storage::JsonFile;
use serde::{Deserialize, Serialize};

use super::Mode;

/// The file's name in the state directory.
const FILE: &str = "xdp-proof.json";
/// The containers' traffic must be at least this many times as fast with XDP as with tcx.
const WORTH_IT: f64 = 1.05;
/// The host's own traffic must keep at least this part of its speed.
const KEEPS: f64 = 0.95;

/// The result of a successful trial of XDP, and the card that was tried.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proof {
    /// The result doesn't apply to any other card.
    card: Card,
    speed: Speed,
}

/// Everything that decides how a card works with XDP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Card {
    driver: String,
    driver_version: String,
    firmware: String,
    bus: String,
    mac: Option<MacAddr>,
    kernel: String,
}

/// The frames that XDP on the uplink loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XdpLoss {
    /// Frames from other hosts to containers.
    Received,
    /// Frames that an XDP program sends on the uplink.
    Sent,
}

/// What is known about a card on which XDP is tried. What is `None` speaks neither for nor against
/// XDP.
#[derive(Clone, Copy, Debug, Default)]
pub struct Evidence {
    /// The features that its driver reports.
    pub features: Option<XdpFeatures>,
    /// The frames that were lost in the self-test.
    pub lost: Option<XdpLoss>,
    /// The measured speed.
    pub speed: Option<Speed>,
}

impl Evidence {
    /// Only what the driver reports.
    pub fn of_features(features: Option<XdpFeatures>) -> Evidence {
        Evidence {
            features,
            ..Evidence::default()
        }
    }

    /// Why XDP can't be used with this card, or isn't worth it.
    pub fn objection(&self) -> Option<String> {
        if let Some(features) = self.features {
            let lacks = match (features.redirect, features.ndo_xmit) {
                (true, true) => None,
                (false, _) => Some("can't redirect frames to containers"),
                (true, false) => Some("can't transmit redirected frames"),
            };
            if let Some(lacks) = lacks {
                return Some(format!("the card's driver {lacks}"));
            }
        }
        if let Some(lost) = self.lost {
            return Some(lost.to_string());
        }
        let Speed { containers, host } = self.speed?;
        // With these comparisons, NaN fails too.
        let (enough, kept) = (containers >= WORTH_IT, host >= KEEPS);
        if !enough {
            return Some(format!(
                "XDP makes containers {containers:.2} times as fast, less than the required \
                 {WORTH_IT}"
            ));
        }
        if !kept {
            return Some(format!(
                "XDP leaves the host's own traffic {host:.2} of its speed, less than the required \
                 {KEEPS}"
            ));
        }
        None
    }
}

impl fmt::Display for XdpLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            XdpLoss::Received => "frames from other hosts don't reach containers",
            XdpLoss::Sent => "frames sent by XDP don't reach other hosts",
        })
    }
}

/// Chooses the uplink's hook, and says why.
pub fn uplink_hook(mode: Mode, card: &Card, proof: Option<&Proof>) -> (HookKind, String) {
    let proof = match (mode, proof) {
        (Mode::Xdp, _) => return (HookKind::Xdp, "--datapath xdp".to_owned()),
        (Mode::Tcx, _) => return (HookKind::Tcx, "--datapath tcx".to_owned()),
        (Mode::Auto, None) => {
            let why = "auto: XDP was not measured to be faster here: see 'overlay-dp datapath try'";
            return (HookKind::Tcx, why.to_owned());
        }
        (Mode::Auto, Some(proof)) => proof,
    };
    match proof.card.difference(card) {
        None => {
            let Speed { containers, host } = proof.speed;
            let why = format!(
                "auto: measured with XDP: containers {containers:.2} times as fast, the host \
                 itself {host:.2}"
            );
            (HookKind::Xdp, why)
        }
        Some(difference) => {
            let why = format!(
                "auto: {difference} since XDP was measured here: see 'overlay-dp datapath try'"
            );
            (HookKind::Tcx, why)
        }
    }
}

impl Card {
    /// The uplink's card.
    ///
    /// # Errors
    /// Returns an error if the interface is gone.
    pub fn of(uplink: &Uplink) -> Result<Card> {
        let driver = offload::driver(&uplink.name)?;
        Ok(Card {
            driver: driver.name,
            driver_version: driver.version,
            firmware: driver.firmware,
            bus: driver.bus,
            mac: uplink.mac,
            kernel: overlay_host::kernel::release(),
        })
    }

    /// Describes the first difference from an earlier state of the card.
    fn difference(&self, now: &Card) -> Option<String> {
        let mac = |card: &Card| card.mac.map(|mac| mac.to_string()).unwrap_or_default();
        let changes = [
            ("kernel", &self.kernel, &now.kernel),
            ("driver", &self.driver, &now.driver),
            (
                "driver's version",
                &self.driver_version,
                &now.driver_version,
            ),
            ("card's firmware", &self.firmware, &now.firmware),
            ("card's slot", &self.bus, &now.bus),
            ("card's MAC address", &mac(self), &mac(now)),
        ];
        let (what, old, new) = changes.into_iter().find(|(_, old, new)| old != new)?;
        Some(format!("the {what} changed from '{old}' to '{new}'"))
    }
}

/// The stored result. A file that can't be read counts as none.
pub fn load(state_dir: &Path) -> Option<Proof> {
    let stored = file(state_dir).and_then(|file| file.load());
    stored.unwrap_or_else(|error| {
        let cause = error.root_cause();
        tracing::warn!(
            "ignoring {FILE} in {}, which can't be read: {cause}",
            state_dir.display()
        );
        None
    })
}

/// Stores a result, or with `None` that there is none.
///
/// # Errors
/// Returns an error if the file can't be written.
pub fn save(state_dir: &Path, proof: Option<Proof>) -> Result<()> {
    file(state_dir)?.save(&proof)
}

fn file(state_dir: &Path) -> Result<JsonFile<Option<Proof>>> {
    JsonFile::new(state_dir, FILE)
}

impl Proof {
    /// Records that this card reached this speed with XDP.
    pub fn new(card: Card, speed: Speed) -> Proof {
        Proof { card, speed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Speed = Speed {
        containers: 1.3,
        host: 1.0,
    };

    fn card() -> Card {
        Card {
            driver: "ixgbe".to_owned(),
            driver_version: "6.12.9".to_owned(),
            firmware: "0x800006d1".to_owned(),
            bus: "0000:3b:00.0".to_owned(),
            mac: Some(MacAddr([2, 0, 0, 0, 0, 1])),
            kernel: "6.12.9-amd64".to_owned(),
        }
    }

    /// For each driver: the features that it reports, the frames that it loses, its speed, and the
    /// expected objection.
    #[test]
    fn a_card_has_to_say_so_and_to_carry_frames_and_to_be_faster() {
        let says = |redirect, ndo_xmit| Some(XdpFeatures { redirect, ndo_xmit });
        let speed = |containers, host| Some(Speed { containers, host });
        let cases = [
            (
                "ixgbe, i40e",
                says(true, true),
                None,
                speed(1.3, 0.99),
                None,
            ),
            ("mlx5", says(true, true), None, speed(1.05, 0.95), None),
            (
                "ixgbevf, nicvf",
                says(false, false),
                None,
                None,
                Some("frames to containers"),
            ),
            (
                "mlx4_en",
                says(true, false),
                None,
                None,
                Some("can't transmit"),
            ),
            (
                "ixgbevf before 6.3",
                None,
                Some(XdpLoss::Received),
                None,
                Some("don't reach containers"),
            ),
            (
                "mlx4_en before 6.3",
                None,
                Some(XdpLoss::Sent),
                None,
                Some("don't reach other hosts"),
            ),
            (
                "virtio-net",
                says(true, true),
                None,
                speed(1.2, 0.4),
                Some("0.40 of its speed"),
            ),
            (
                "virtio-net with large buffers",
                says(true, true),
                Some(XdpLoss::Received),
                None,
                Some("don't reach containers"),
            ),
            (
                "veth",
                says(true, true),
                None,
                speed(0.3, 1.0),
                Some("0.30 times as fast"),
            ),
            (
                "one that is no faster",
                says(true, true),
                None,
                speed(1.04, 1.0),
                Some("1.04 times as fast"),
            ),
            (
                "one that was not measured",
                says(true, true),
                None,
                speed(f64::NAN, 1.0),
                Some("NaN"),
            ),
            (
                "the same of the host",
                says(true, true),
                None,
                speed(2.0, f64::NAN),
                Some("NaN"),
            ),
        ];
        for (card, features, lost, speed, expected) in cases {
            let evidence = Evidence {
                features,
                lost,
                speed,
            };
            let objection = evidence.objection();
            match expected {
                None => assert_eq!(objection, None, "{card}"),
                Some(words) => {
                    let objection = objection.unwrap_or_else(|| panic!("{card} is taken"));
                    assert!(objection.contains(words), "{card}: {objection}");
                }
            }
        }
    }

    #[test]
    fn auto_has_xdp_only_while_its_proof_holds() {
        let proof = Proof::new(card(), FAST);
        let hook = |datapath, card: &Card, proof| uplink_hook(datapath, card, proof);
        let (kind, why) = hook(Mode::Auto, &card(), Some(&proof));
        assert_eq!(kind, HookKind::Xdp);
        assert!(why.contains("1.30 times as fast"), "{why}");
        let (kind, why) = hook(Mode::Auto, &card(), None);
        assert_eq!(kind, HookKind::Tcx);
        assert!(why.contains("datapath try"), "{why}");
        // An explicit choice always counts.
        assert_eq!(hook(Mode::Tcx, &card(), Some(&proof)).0, HookKind::Tcx);
        assert_eq!(hook(Mode::Xdp, &card(), None).0, HookKind::Xdp);

        type Change = fn(&mut Card);
        let changes: [(&str, Change); 6] = [
            ("kernel", |card| card.kernel = "6.12.10-amd64".into()),
            ("driver", |card| card.driver = "ixgbevf".into()),
            ("version", |card| card.driver_version = "6.12.10".into()),
            ("firmware", |card| card.firmware.clear()),
            ("slot", |card| card.bus = "0000:3b:00.1".into()),
            ("MAC", |card| card.mac = Some(MacAddr([2, 0, 0, 0, 0, 2]))),
        ];
        for (what, change) in changes {
            let mut now = card();
            change(&mut now);
            let (kind, why) = hook(Mode::Auto, &now, Some(&proof));
            assert_eq!(kind, HookKind::Tcx, "{what}");
            assert!(why.contains(what) && why.contains("datapath try"), "{why}");
        }
    }

    #[test]
    fn a_stored_proof_is_read_by_other_versions_and_a_damaged_one_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        assert_eq!(load(dir.path()), None);
        let proof = Proof::new(card(), FAST);
        save(dir.path(), Some(proof.clone())).unwrap();
        assert_eq!(load(dir.path()), Some(proof.clone()));

        let text = std::fs::read_to_string(&path).unwrap();
        let later = text.replacen('{', r#"{ "of_a_later_version": [1],"#, 1);
        std::fs::write(&path, later).unwrap();
        assert_eq!(load(dir.path()), Some(proof));
        for damaged in [&text[..text.len() / 2], "", "{}", "[]", "\0"] {
            std::fs::write(&path, damaged).unwrap();
            assert_eq!(load(dir.path()), None, "{damaged}");
        }
        save(dir.path(), None).unwrap();
        assert_eq!(load(dir.path()), None);
    }
}
