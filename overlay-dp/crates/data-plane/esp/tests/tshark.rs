//! Checks our packets with another implementation of ESP.

#[path = "esp/support.rs"]
mod support;

use std::process::Command;
use std::time::Duration;

use overlay_common::wire::Family;
use overlay_frames::Ends;
use pcap_file::DataLink;
use pcap_file::pcap::{PcapHeader, PcapPacket, PcapWriter};

use support::{sas, sealed, vxlan};

/// With the key, Wireshark sees what was sent.
#[test]
fn tshark_decrypts_it() {
    let dir = tempfile::tempdir().unwrap();
    let marker = b"a line in the clear that nobody but the two hosts may see";
    for family in [Family::V4, Family::V6] {
        let (out, _) = sas(family);
        let ends = Ends::new(
            ([2, 0, 0, 0, 0, 2], [10, 0, 0, 2]),
            ([2, 0, 0, 0, 0, 3], [10, 0, 0, 3]),
        );
        let inner = ends.udp_frame((12345, 40_000), marker);
        let esp = sealed(&out, &vxlan(family, &inner));
        assert!(!esp.windows(16).any(|part| part == &marker[..16]));

        let path = dir.path().join("esp.pcap");
        let header = PcapHeader {
            datalink: DataLink::ETHERNET,
            ..PcapHeader::default()
        };
        let file = std::fs::File::create(&path).unwrap();
        let mut writer = PcapWriter::with_header(file, header).unwrap();
        let packet = PcapPacket::new(Duration::from_secs(1), esp.len() as u32, &esp).unwrap();
        writer.write_packet(&packet).unwrap();
        drop(writer);
        let version = match family {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        };
        let key = format!("0x{}{}", "42".repeat(32), "73616c74");
        let sa = format!(
            "uat:esp_sa:\"{version}\",\"*\",\"*\",\"0x12345678\",\"AES-GCM with 16 octet ICV \
             [RFC4106]\",\"{key}\",\"NULL\",\"\""
        );
        let done = Command::new("tshark")
            .env("HOME", dir.path())
            .args(["-r", path.to_str().unwrap(), "-o", &sa])
            .args(["-o", "esp.enable_encryption_decode:TRUE", "-T", "fields"])
            .args([
                "-e",
                "esp.spi",
                "-e",
                "vxlan.vni",
                "-e",
                "udp.dstport",
                "-e",
                "data.data",
            ])
            .output()
            .expect("this test needs tshark");
        let text = String::from_utf8_lossy(&done.stdout).into_owned();
        let said = String::from_utf8_lossy(&done.stderr).into_owned();
        let hex: String = marker.iter().map(|byte| format!("{byte:02x}")).collect();
        for part in ["0x12345678", "4096", "4500,4789,40000"] {
            assert!(text.contains(part), "{family:?}, no {part}: {text}{said}");
        }
        assert!(text.contains(&hex), "{family:?}: {text}{said}");
    }
}
