//! Member lists from a hostile peer, and damaged files. Nobody but the admin makes one of its
//! lists, and what is read can be stored again.
//!
//! The input is XORed onto a true encoding, so that most of it stays valid.

#![no_main]

use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use mesh::noise::Fingerprint;
use mesh::{Config, Hello, MemberChange, MemberList, Members, Mesh, Signer};

/// The admin's state after a removal.
static SIGNED: LazyLock<Members> = LazyLock::new(|| {
    let signer = Signer::new([5; 32], [5; 32]);
    let id = Fingerprint::of(&signer.public_key()).id();
    let me = Hello {
        id,
        name: "admin".parse().expect("a name"),
        public_key: signer.public_key(),
        run: 1,
        control_port: 6783,
        vxlan_port: 6784,
        vni: wire::Vni::DEFAULT,
        mtu: 1450,
        version: String::new(),
        sleeve_port: 6783,
        seen: None,
        is_target: false,
    };
    let mut config = Config::new(me, signer, 1);
    config.members.set_admin(id);
    let mut mesh = Mesh::new(config, Duration::ZERO);
    let change = MemberChange::Sign {
        without: vec!["laptop".parse().expect("a name")],
        private: [6; 32],
    };
    mesh.change_members(change, Duration::ZERO)
        .expect("it is the admin");
    mesh.members().clone()
});

fn changed(true_bytes: &[u8], input: &[u8]) -> Vec<u8> {
    let byte = |bytes: &[u8], at| bytes.get(at).copied().unwrap_or(0);
    let all = 0..true_bytes.len().max(input.len());
    Vec::from_iter(all.map(|at| byte(true_bytes, at) ^ byte(input, at)))
}

fuzz_target!(|input: &[u8]| {
    let list = SIGNED.list().expect("it has signed one");
    for bytes in [input, &changed(list.bytes(), input)] {
        let read = MemberList::verify(bytes).filter(|read| read.admin() == list.admin());
        assert_eq!(read.is_some(), bytes == list.bytes(), "it is forged");
    }
    for bytes in [input, &changed(&SIGNED.encode(), input)] {
        if let Some(members) = Members::decode(bytes) {
            assert_eq!(Members::decode(&members.encode()), Some(members));
        }
    }
});
