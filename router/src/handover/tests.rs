use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use mesh::noise::{CipherChoice, DirectionKey};
use wire::{Link, PeerId};

use super::vault::Use;
use super::*;
use crate::host::tests::settings;

fn notes(terms: &[String], links: u8) -> Notes {
    let link = |n| Link::vxlan(Some(PeerId([n; 8])), ([192, 0, 2, n], 6784).into(), 1450);
    Notes {
        owner: Owner {
            terms: terms.to_vec(),
            id: PeerId([1; 8]),
            public: [2; 32],
            has_password: true,
        },
        tap_flags: 1,
        links: (0..links).map(link).collect(),
        macs: Vec::new(),
    }
}

/// A kit for these terms.
pub(crate) fn kit(terms: &[String]) -> Kit {
    let kit = Kit::create().unwrap();
    kit.notes.write(&notes(terms, 0)).unwrap();
    kit
}

/// What the next router gets.
pub(crate) fn pass_on(kit: &Kit, terms: &[String]) -> anyhow::Result<(Kit, Notes)> {
    let descriptors = kit.descriptors(&[]).into_iter();
    let descriptors = descriptors.map(|one| one.try_clone_to_owned().unwrap());
    Kit::open(descriptors.collect(), terms).map(|(kit, notes, _)| (kit, notes))
}

#[test]
fn i4_each_decisive_setting_means_a_cold_start() {
    let of = |flags: &str, password| terms(&settings(&Vec::from_iter(flags.split(' '))), password);
    let usual = of("--log-level=info", None);
    let (kit, mut refused) = (kit(&usual), Vec::new());
    assert!(
        pass_on(
            &kit,
            &of("--log-level=debug --peer=192.0.2.1 --spin=off", None)
        )
        .is_ok()
    );
    let identity = mesh::noise::Fingerprint::of(&[1; 32]);
    for flags in [
        &format!("--allow-identity={identity}")[..],
        "--bridge=other",
        "--datapath=userspace",
        "--encryption=off",
        "--kubernetes",
        "--listen=192.0.2.1",
        "--mtu=1300",
        "--name=other",
        "--offloads=off",
        "--password-file=/password",
        "--kubernetes --password-secret=other",
        "--password-transition=on",
        "--queues=3",
        "--range=10.64.0.0/12",
        "--sleeve-port=1000",
        "--state-dir=/other",
        "--tap=other",
        "--trusted-subnets=192.0.2.0/24",
        "--vni=7",
        "--vtep=192.0.2.1",
        "--vxlan-port=1000",
    ] {
        let terms = of(flags, None);
        assert!(pass_on(&kit, &terms).is_err(), "{flags}");
        refused.extend(terms.into_iter().filter(|line| !usual.contains(line)));
    }
    for key in DECISIVE {
        assert!(
            refused
                .iter()
                .any(|line| line.starts_with(&format!("{key} "))),
            "{key}"
        );
    }
    let [one, other] = ["one", "other"].map(|password| of("--log-level=info", Some(password)));
    for (before, after) in [(&usual, &one), (&one, &usual), (&one, &other)] {
        let refusal = pass_on(&self::kit(before), after).unwrap_err();
        assert_eq!(refusal.to_string(), "its password was different");
    }
}

#[test]
fn i4_keys_from_before_a_snapshot_are_erased() {
    let now = Signs::now(vmclock().as_ref());
    let (minute, marker) = (Duration::from_secs(60), now.marker + 1);
    let [earlier, later] = [now.boot - minute, now.boot + minute].map(|boot| Signs { boot, ..now });
    for signs in [earlier, later, Signs { marker, ..now }] {
        let kit = kit(&[]);
        let key = DirectionKey {
            epoch: 1,
            cipher: CipherChoice::Aes256Gcm,
            aggregates: true,
            lanes: true,
            key: [7; 32],
        };
        kit.vault.store(PeerId([3; 8]), Use::Seals, &key).unwrap();
        let found = pass_on(&kit, &[]).unwrap().0.vault.take_all();
        assert_eq!(Vec::from_iter(found.iter().map(|one| &one.key)), [&key]);
        kit.vault.set_signs(signs);
        assert!(pass_on(&kit, &[]).is_err(), "{signs:?}");
        assert!(kit.vault.take_all().is_empty());
    }
}

#[test]
fn notes_are_read_whole_or_not_at_all() {
    let kit = kit(&[]);
    for links in [3, 200, 0, 1] {
        kit.notes.write(&notes(&[], links)).unwrap();
        assert_eq!(pass_on(&kit, &[]).unwrap().1, notes(&[], links));
    }
    let file = std::fs::File::from(kit.notes.as_fd().try_clone_to_owned().unwrap());
    file.write_all_at(b"\n", 5000).unwrap();
    assert!(pass_on(&kit, &[]).is_err());
}

#[test]
fn i4_restore_during_a_start_is_noticed() {
    let (kit, limit) = (kit(&[]), 2 * VMCLOCK_INTERVAL);
    let mut signs = Signs::now(vmclock().as_ref());
    kit.vault.set_signs(signs);
    assert_eq!(kit.await_restore(limit), None);
    signs.boot -= Duration::from_secs(10);
    kit.vault.set_signs(signs);
    assert!(kit.await_restore(limit).is_some());
}
