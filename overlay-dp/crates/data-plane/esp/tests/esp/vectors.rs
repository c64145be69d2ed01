//! Known-answer tests.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use overlay_common::counters::DropReason;
use overlay_common::wire::map_v4;
use overlay_esp::sa::{Inbound, Outbound, Sealed};
use overlay_esp::secret::Secret;
use overlay_esp::window;

fn bytes(hex: &str) -> Vec<u8> {
    let pair = |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap();
    hex.as_bytes().chunks(2).map(pair).collect()
}

/// Key, IV, additional data, plaintext, and ciphertext with its tag.
type Vector = [&'static str; 5];

/// Test cases 14 and 16 of "The Galois/Counter Mode of Operation" (McGrew, Viega), which are also
/// in NIST's validation suite.
const GCM: [Vector; 2] = [
    [
        "0000000000000000000000000000000000000000000000000000000000000000",
        "000000000000000000000000",
        "",
        "00000000000000000000000000000000",
        "cea7403d4d606b6e074ec5d3baf39d18d0d1c8a799996bf0265b98b5d48ab919",
    ],
    [
        "feffe9928665731c6d6a8f9467308308feffe9928665731c6d6a8f9467308308",
        "cafebabefacedbaddecaf888",
        "feedfacedeadbeeffeedfacedeadbeefabaddad2",
        "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a721c3c0c95956809532fcf0e2449a6b525b16aedf5aa0de657\
         ba637b39",
        "522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd2555d1aa8cb08e48590dbb3da7b08b1056828838c5f61e6393ba7a0a\
         bcc9f66276fc6ece0f4e1768cddf8853bb2d551b",
    ],
];

#[test]
fn aes_256_gcm() {
    for [key, iv, aad, text, sealed] in GCM {
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &bytes(key)).unwrap());
        let nonce = Nonce::try_assume_unique_for_key(&bytes(iv)).unwrap();
        let mut text = bytes(text);
        let tag = key
            .seal_in_place_separate_tag(nonce, Aad::from(bytes(aad)), &mut text)
            .unwrap();
        text.extend_from_slice(tag.as_ref());
        assert_eq!(text, bytes(sealed));
    }
}

/// The packet of draft-mcgrew-gcm-test-01 with a 256-bit key, as in RFC 4106. It is a TCP segment
/// in tunnel mode, which makes no difference for cipher, salt, IV and additional data.
#[test]
fn an_esp_packet() {
    let key = bytes("abbccddef00112233445566778899aababbccddef00112233445566778899aab");
    let salt = [0x11, 0x22, 0x33, 0x44];
    let secret = Secret::new(0x4a2c_bfe3, key.try_into().unwrap(), salt).unwrap();
    let header = [0x4a, 0x2c, 0xbf, 0xe3, 0, 0, 0, 2];
    let iv = [1, 2, 3, 4, 5, 6, 7, 8];
    let sealed = bytes(
        "ff425c9b724599df7a3bcd510194e00d6a78107f1b0b1cbf06efae9d65a5d763748a637985771d347f0545659f14e99def842d8e",
    );
    let icv: [u8; 16] = bytes("b335f4eecfdbf831824b4c4915956c96")
        .try_into()
        .unwrap();
    let text = bytes(
        "4500003069a6400080062690c0a801029389155e0a9e008b2dc57ee0000000007002400020bf0000020405b40101040201020201",
    );
    let inbound = Inbound::new(&secret, map_v4([192, 0, 2, 1])).unwrap();
    let mut opened = vec![0; sealed.len()];
    let wrong = [0; 16];
    let refused = inbound.open(&header, iv, (&sealed, &wrong), &mut opened);
    assert_eq!(refused, Err(DropReason::BadIcv));
    inbound
        .open(&header, iv, (&sealed, &icv), &mut opened)
        .unwrap();
    assert_eq!(opened, text);
    let again = inbound.open(&header, iv, (&sealed, &icv), &mut opened);
    assert_eq!(again, Err(DropReason::Replay));
}

/// Sequence numbers start at 1, the IV is the subspace and the same number, and they are combined as
/// in RFC 4106.
#[test]
fn what_is_sealed_is_aes_256_gcm_with_the_salt_and_the_sequence_number() {
    let secret = Secret::new(256, [7; 32], *b"salt").unwrap();
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[7; 32]).unwrap());
    let sa = Outbound::new(&secret).unwrap();
    for (subspace, number) in [(0, 1), (5, 1), (5, 2), (0, 2)] {
        let mut text = *b"what is to be sealed";
        let Sealed { header, iv, icv } = sa.seal(subspace, &mut text).unwrap();
        assert_eq!(header, [0, 0, 1, 0, 0, 0, 0, number]);
        assert_eq!(iv, [0, 0, 0, subspace, 0, 0, 0, number]);
        let nonce = Nonce::try_assume_unique_for_key(&[&b"salt"[..], &iv].concat()).unwrap();
        let mut expected = *b"what is to be sealed";
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(header), &mut expected);
        assert_eq!((text, &icv[..]), (expected, tag.unwrap().as_ref()));
    }
    assert_eq!(sa.packets(), 4);
}

#[test]
fn each_subspace_has_its_own_replay_window() {
    let secret = Secret::new(256, [7; 32], *b"salt").unwrap();
    let outbound = Outbound::new(&secret).unwrap();
    let inbound = Inbound::new(&secret, map_v4([192, 0, 2, 1])).unwrap();
    let seal = |subspace| outbound.seal(subspace, &mut []).unwrap();
    let open = |it: Sealed| inbound.open(&it.header, it.iv, (&[], &it.icv), &mut []);
    let (delayed, overtaken) = (seal(1), seal(2));
    for _ in 0..window::SIZE {
        assert_eq!(open(seal(2)), Ok(()));
    }
    assert_eq!(open(overtaken), Err(DropReason::Replay));
    assert_eq!(open(delayed), Ok(()));
    assert_eq!(open(delayed), Err(DropReason::Replay));
    let mut moved = delayed;
    moved.iv[3] = 3;
    assert_eq!(open(moved), Err(DropReason::BadIcv));
    let size = u64::from(window::SIZE);
    assert_eq!((inbound.packets(), inbound.sent()), (size + 1, size + 2));
}

#[test]
fn secrets_are_told_and_not_shown() {
    let secret = Secret::new(0xabcd_1234, [0x5a; 32], [0xa5; 4]).unwrap();
    let told = serde_json::to_string(&secret).unwrap();
    assert_eq!(told.len(), 82);
    let heard: Secret = serde_json::from_str(&told).unwrap();
    assert_eq!(heard, secret);
    assert_eq!(format!("{secret:?}"), "Secret(0xabcd1234)");
    for bad in [
        "\"\"".to_owned(),
        told.replace("5a5a", "5a5g"),
        told.replace("abcd1234", "000000ff"),
        told.replace("5a5a", "5a"),
    ] {
        assert!(serde_json::from_str::<Secret>(&bad).is_err(), "{bad}");
    }
    assert_ne!(Secret::draw().unwrap(), Secret::draw().unwrap());
    assert_eq!(Secret::new(255, [0; 32], [0; 4]), None);
}
