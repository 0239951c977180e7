use std::sync::LazyLock;

use proptest::prelude::*;
use wire::Mac;

use super::*;
use crate::membership::hello::Hello;

/// The key of a test node. Its identity starts with the node's number, so nodes are ordered by
/// number.
struct Key {
    signer: Signer,
    public: [u8; 32],
    id: PeerId,
}

static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let mut keys: Vec<Option<Key>> = (0..=u8::MAX).map(|_| None).collect();
    for seed in 0..u64::MAX {
        let mut private = [1; 32];
        private[8..16].copy_from_slice(&seed.to_be_bytes());
        let signer = Signer::new(private, [0; 32]);
        let public = signer.public_key();
        let id = Fingerprint::of(&public).id();
        let key = &mut keys[usize::from(id.0[0])];
        key.get_or_insert(Key { signer, public, id });
        if keys.iter().all(Option::is_some) {
            break;
        }
    }
    keys.into_iter().flatten().collect()
});

/// The identity of a node.
pub(crate) fn id(number: u8) -> PeerId {
    KEYS[usize::from(number)].id
}

/// The public key of a node.
pub(crate) fn public_key(number: u8) -> [u8; 32] {
    KEYS[usize::from(number)].public
}

/// The signer of a node. Signatures are deterministic.
pub(crate) fn signer(number: u8) -> Signer {
    KEYS[usize::from(number)].signer.clone()
}

/// An entry with its owner's signature.
pub(crate) fn encode(entry: Entry) -> Arc<EncodedEntry> {
    let mut signer = signer(entry.id.0[0]);
    EncodedEntry::sign(entry, &mut signer)
}

/// The bytes of an entry without a signature.
pub(crate) fn unsigned(entry: Entry) -> Vec<u8> {
    crate::stand_in::unverified(encode(entry).bytes()).to_vec()
}

/// The Hello of a node.
pub(crate) fn node(number: u8, run: u64) -> Hello {
    Hello {
        id: id(number),
        name: format!("n{number}").parse().unwrap(),
        public_key: public_key(number),
        run,
        control_port: 6783,
        vxlan_port: 6784,
        vni: wire::Vni::DEFAULT,
        mtu: 1450,
        version: "test".into(),
        sleeve_port: 6783,
        seen: None,
        is_target: false,
    }
}

/// The entry of a node at its start.
pub(crate) fn entry(number: u8) -> Entry {
    Entry {
        id: id(number),
        version: 1,
        run: 1,
        left: false,
        permanent: false,
        roaming: false,
        access: Access::default(),
        name: format!("n{number}").parse().unwrap(),
        public_key: public_key(number),
        addresses: vec![SocketAddr::from(([10, 0, 0, number], 6783))],
        interfaces: Vec::new(),
        vxlan_port: 6784,
        sleeve_port: 6783,
        sleeve_seen: None,
        mtu: 1450,
        software: "test".to_owned(),
        neighbours: Vec::new(),
        reach: Reach::default(),
        groups: Groups::All,
        blocks: None,
        kernel_port: 0,
    }
}

fn any_entry() -> impl Strategy<Value = Entry> {
    let ids = || prop::collection::btree_set(any::<[u8; 8]>().prop_map(PeerId), 0..20);
    let sorted = |set: std::collections::BTreeSet<PeerId>| set.into_iter().collect::<Vec<_>>();
    let address = (any::<[u8; 4]>(), 1..=u16::MAX).prop_map(SocketAddr::from);
    let address = address.prop_filter("an address of one node", |a| {
        !a.ip().is_unspecified() && !a.ip().is_multicast()
    });
    let lists = (
        prop::collection::vec(address.clone(), 0..8),
        prop::collection::vec(address.clone(), 0..8),
        prop::option::of(address),
        ids(),
        ids(),
        any::<bool>(),
        prop::option::of(prop::collection::vec(any::<[u8; 6]>().prop_map(Mac), 0..9)),
        prop::option::of(prop::collection::vec(any::<u8>(), 0..=MAX_BLOCKS)),
    );
    let numbers = (any::<(u64, u64, bool, bool)>(), any::<(u16, u16, u16)>());
    let names = (
        any::<[u8; 8]>(),
        any::<[u8; 32]>(),
        "[a-z0-9][a-zA-Z0-9._-]{0,62}",
        "[ -~]{0,64}",
    );
    (names, numbers, lists).prop_map(move |(names, numbers, lists)| {
        let (id, public_key, name, software) = names;
        let ((version, run, left, permanent), (vxlan_port, sleeve_port, mtu)) = numbers;
        let (addresses, interfaces, sleeve_seen, neighbours, reach, only, groups, blocks) = lists;
        Entry {
            id: PeerId(id),
            version,
            run,
            left,
            permanent: left && permanent,
            roaming: run % 2 == 1,
            access: Access {
                admin: left.then_some(PeerId([1; 8])),
                list: run,
                admission: permanent.then_some([7; 66]),
            },
            name: name.parse().unwrap(),
            public_key,
            addresses,
            interfaces,
            vxlan_port,
            sleeve_port,
            kernel_port: sleeve_port / 2,
            sleeve_seen,
            mtu,
            software,
            neighbours: sorted(neighbours),
            reach: if only {
                Reach::Only(sorted(reach))
            } else {
                Reach::AllExcept(sorted(reach))
            },
            groups: groups.map_or(Groups::All, Groups::new),
            blocks,
        }
    })
}

proptest! {
    #[test]
    fn entries_round_trip(entry in any_entry()) {
        let written = encode(entry.clone());
        let read = EncodedEntry::read(written.bytes()).unwrap();
        prop_assert_eq!(&**read, &entry);
        prop_assert_eq!(read.bytes(), written.bytes());
        prop_assert_eq!(Stamp::peek(written.bytes()), Some(written.stamp()));
    }

    #[test]
    fn i6_arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = EncodedEntry::read(&bytes);
    }

    #[test]
    fn i6_corrupted_entries_never_panic(entry in any_entry(), at: usize, to: u8) {
        let mut bytes = encode(entry).bytes().to_vec();
        let at = at % bytes.len();
        bytes[at] = to;
        let _ = EncodedEntry::read(&bytes);
    }
}

#[test]
fn unknown_fields_are_preserved() {
    let mut bytes = encode(entry(7)).bytes().to_vec();
    // Field 1000, a string.
    bytes.extend_from_slice(&[0xc2, 0x3e, 3, b'n', b'e', b'w']);
    let read = EncodedEntry::read(&bytes).unwrap();
    assert_eq!(read.bytes(), bytes);
    assert_eq!(**read, entry(7));
}

#[test]
fn only_the_owner_can_sign_an_entry() {
    let written = |entry: Entry, by: u8| EncodedEntry::sign(entry, &mut signer(by));
    let own = written(entry(7), 7);
    assert_eq!(Stamp::peek(own.bytes()), Some(own.stamp()));
    let verify = |bytes: &[u8]| EncodedEntry::verify(bytes).map(|read| Entry::clone(&read));
    assert_eq!(verify(own.bytes()), Ok(entry(7)));

    let refused = Err(EntryError::Signature(id(7)));
    assert_eq!(verify(written(entry(7), 8).bytes()), refused);
    assert_eq!(verify(&unsigned(entry(7))), refused);
    let mut changed = own.bytes().to_vec();
    // The version and the name.
    for at in [15, HEADER_LEN + 2] {
        changed[at] ^= 1;
        assert_eq!(verify(&changed), refused);
        changed[at] ^= 1;
    }
    // A field after the signature would not be covered by it.
    changed.extend([0x08, 1]);
    assert_eq!(verify(&changed), refused);
    let other_key = Entry {
        public_key: public_key(8),
        ..entry(7)
    };
    let refused = Err(EntryError::Identity(id(7)));
    assert_eq!(verify(written(other_key, 8).bytes()), refused);
    for (version, read) in [((1 << 48) - 1, true), (1 << 48, false)] {
        let entry = Entry {
            version,
            ..entry(7)
        };
        assert_eq!(verify(written(entry, 7).bytes()).is_ok(), read);
    }
}

#[test]
fn i6_the_largest_entry_can_be_decoded() {
    let mut largest = entry(7);
    let ids = |count: u64| {
        (0..count)
            .map(|n| PeerId(n.to_be_bytes()))
            .collect::<Vec<_>>()
    };
    largest.neighbours = ids(1000);
    largest.reach = Reach::AllExcept(ids(crate::links::MAX_REACH as u64));
    largest.groups = Groups::new((0..=255).map(|n| Mac([1, 0, 0x5e, 0, 0, n])));
    largest.addresses = (0..20).map(|n| SocketAddr::from(([n; 16], 6783))).collect();
    largest.interfaces = largest.addresses.clone();
    largest.blocks = Some(vec![0; MAX_BLOCKS]);
    largest.name = "x".repeat(63).parse().unwrap();
    largest.software = "x".repeat(200);
    let written = EncodedEntry::sign(largest, &mut signer(7));
    assert!(
        written.bytes().len() <= MAX_ENTRY,
        "{}",
        written.bytes().len()
    );
    let read = EncodedEntry::read(written.bytes()).unwrap();
    assert_eq!(read.neighbours.len(), MAX_NEIGHBOURS);
    assert!(EncodedEntry::read(&vec![0; MAX_ENTRY + 1]).is_err());
}

#[test]
fn the_higher_version_wins_then_the_higher_run_id() {
    let stamp = |version, run| Stamp {
        id: PeerId([1; 8]),
        version,
        run,
    };
    assert!(stamp(2, 1).replaces(&stamp(1, 9)));
    assert!(stamp(2, 9).replaces(&stamp(2, 1)));
    assert!(!stamp(2, 1).replaces(&stamp(2, 1)));
    assert!(!stamp(1, 9).replaces(&stamp(2, 1)));
}
