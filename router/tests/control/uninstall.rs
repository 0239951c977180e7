//! Removing weft from a host.

use super::*;

/// Otherwise nodes of the next installation have different passwords.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn uninstalling_removes_the_password() {
    let place = Place::new();
    let password = place.dir.path().join("password");
    std::fs::write(&password, "one password of tests").unwrap();
    let file = format!("--password-file={}", password.display());
    let router = place.start(&[&file]);
    stop(router);
    let state = place.dir.path().join("state");
    let files = ["password.keys", "password-origin"].map(|name| state.join(name));
    assert!(files.iter().all(|file| file.exists()));
    let uninstall = || {
        let mut command = Command::new(WEFT);
        command
            .arg("uninstall-cni")
            .arg("--forget-password")
            .arg(&state);
        command.arg("--bin-dir").arg(place.dir.path());
        command
            .arg("--conf-dir")
            .arg(place.dir.path())
            .output()
            .unwrap()
    };
    // The check whether all is removed runs it again.
    for _ in 0..2 {
        let output = place.netns.run(uninstall).unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(!files.iter().any(|file| file.exists()));
    }
}

/// `.ci/packages` tests the same with a router that systemd runs.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn uninstalling_removes_everything_once_the_router_has_ended() {
    let place = Place::new();
    let router = place.start_installed();
    let [state, conf, enabled] =
        ["weft", "conf", "enabled"].map(|name| place.dir.path().join(name));
    std::fs::write(&enabled, "").unwrap();

    place.client().attach(&request("pod", "weft")).unwrap();
    let (done, said) = place.uninstall("", None);
    assert!(
        !done && said.contains("cut them off with --force"),
        "{said}"
    );
    place.client().detach(&of("pod").into()).unwrap();
    let (done, said) = place.uninstall("", None);
    assert!(!done && said.contains("end `weft run`"), "{said}");
    assert!(state.exists() && enabled.exists());
    assert!(!place.status().node.left, "nothing changes before that");

    stop(router);
    std::fs::write(conf.join("weft-cni.weft-new"), "half a plugin").unwrap();
    let disk = place.dir.path().join("disk");
    std::fs::create_dir(&disk).unwrap();
    std::fs::rename(&state, disk.join("weft")).unwrap();
    std::os::unix::fs::symlink(disk.join("weft"), &state).unwrap();
    let (done, said) = place.uninstall("", None);
    assert!(done && said.contains("weft rmpeer --forget a"), "{said}");
    assert!(!state.is_symlink() && !enabled.exists(), "{said}");
    for dir in [conf, disk] {
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "{said}");
    }
    assert!(place.dir.path().join("weft.toml").exists(), "{said}");
}

/// The identity is needed to leave later.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn uninstalling_stops_if_the_host_cannot_leave() {
    let place = Place::new();
    let _router = place.start_installed();
    let state = place.dir.path().join("weft");
    // Cannot be replaced by a file.
    std::fs::create_dir_all(state.join("targets.json/full")).unwrap();
    let service = place.as_service();
    let (done, said) = place.uninstall(&service, None);
    assert!(!done && said.contains("cannot leave the network"), "{said}");
    assert!(!place.status().node.left && state.join("identity.key").exists());

    // A directory with a mount cannot be deleted, only emptied.
    let mount = format!("{service}\nmount --bind weft weft");
    let (done, said) = place.uninstall(&mount, Some("--force"));
    assert!(done, "{said}");
    assert_eq!(std::fs::read_dir(&state).unwrap().count(), 0, "{said}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn uninstalling_needs_a_host_that_takes_the_addresses() {
    let [place, other] = [Place::new(), Place::new()];
    let ip = |place: &Place, line: &str| shell(&place.netns, &format!("ip {line}")).unwrap();
    let veth = format!(
        "link add eth0 type veth peer name eth0 netns {}",
        other.name
    );
    ip(&place, &veth);
    for (place, address) in [(&place, "192.0.2.1/24"), (&other, "192.0.2.2/24")] {
        ip(place, &format!("address add {address} dev eth0"));
        ip(place, "link set eth0 up");
    }
    let _router = place.start_installed();
    let flags = ["--name=b", "--peer=192.0.2.1"];
    let lost = other.start_until(&flags, |status| status.ipam.block.is_some());
    let connected = || {
        let peers = place.status().ipam.peers;
        peers.iter().filter(|peer| peer.connected).count()
    };
    eventually("the other host is connected", || connected() == 2);
    drop(lost);
    eventually("the other host is lost", || connected() == 1);

    let service = place.as_service();
    let (done, said) = place.uninstall(&service, None);
    assert!(
        !done && said.contains("no other host is reachable"),
        "{said}"
    );
    assert!(!place.status().node.left);
    let (done, said) = place.uninstall(&service, Some("--force"));
    assert!(done && said.contains("weft rmpeer --forget a"), "{said}");
}

/// A runtime that is stopped together with its containers sends no `DEL`.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn uninstalling_ignores_containers_whose_interface_is_gone() {
    let place = Place::new();
    let _router = place.start_installed();
    let mut pod = request("pod", "weft");
    pod.mac = Some(of("pod").mac());
    place.client().attach(&pod).unwrap();
    let (veth, service) = (of("pod").host_veth(), place.as_service());
    let ip = |line: &str| shell(&place.netns, &format!("ip link {line}")).unwrap();
    ip(&format!(
        "add {veth} master weft type veth peer name inside"
    ));
    let (done, said) = place.uninstall(&service, None);
    assert!(!done && said.contains("(interfaces: 1)"), "{said}");
    ip("delete inside");
    let (done, said) = place.uninstall(&service, None);
    assert!(done && place.bridge().is_none(), "{said}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn uninstalling_without_a_unit_names_the_process_to_end() {
    let place = Place::new();
    let mut router = place.start_installed();
    let (_, said) = place.uninstall("", None);
    let (_, rest) = said.split_once("(kill ").unwrap();
    let pid = rest.split(')').next().unwrap().parse().unwrap();
    kill(Pid::from_raw(pid), Signal::SIGTERM).unwrap();
    eventually("weft run ends", || {
        router.child.try_wait().unwrap().is_some()
    });
    let (done, said) = place.uninstall("", None);
    assert!(done && !said.contains("Failed"), "{said}");
}
