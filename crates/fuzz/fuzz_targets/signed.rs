//! Entries that a hostile member tells. It has seen one that the owner signed, and cannot sign
//! another.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mesh::EncodedEntry;
use mesh::noise::Fingerprint;

/// The one that it has seen, which is a seed too.
const SEEN: &[u8] = include_bytes!("../seeds/signed/entry");

fuzz_target!(|bytes: &[u8]| {
    let Ok(entry) = EncodedEntry::verify(bytes) else {
        assert_ne!(bytes, SEEN);
        return;
    };
    assert_eq!(Fingerprint::of(&entry.public_key).id(), entry.id);
    assert!(entry.version < 1 << 48);
    assert_eq!(bytes, SEEN, "it is forged");
});
