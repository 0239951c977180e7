//! containerd and runc attach containers with the configuration that `weft install-cni` writes.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use hostnet::netns::NetNs;
use lab::layout::NodeLayout;
use lab::probe::ping::PAYLOAD;
use lab::world::Node;

use crate::cluster::{WEFT, cluster, pings};

/// Runs containerd in its own directories, with one container that executes `cat`. Everything ends
/// at the end of standard input.
const RUN_CONTAINER: &str = r#"
weft=$1 socket=$2 dir=$3 name=$4 portmap=$5 bandwidth=$6
cp "$portmap" "$bandwidth" "$dir" # the mounts may hide them
for own in /etc/cni /opt/cni /run/containerd /var/lib/cni /var/lib/containerd; do
  mkdir -p $own
  mount -t tmpfs tmpfs $own
done
mkdir /etc/cni/net.d /opt/cni/bin /run/containerd/rootfs
mount --bind / /run/containerd/rootfs
mv "$dir/portmap" "$dir/bandwidth" /opt/cni/bin
"$weft" install-cni --socket "$socket" >&2

containerd --config /dev/null --log-level error >&2 &
trap 'kill $!; wait' EXIT
until ctr version >/dev/null 2>&1; do kill -0 $!; sleep 0.1; done
ctr run --rm --cni --pid-file "$dir/pid" --read-only --rootfs /run/containerd/rootfs "$name" /bin/cat

"$weft" uninstall-cni >&2
rmdir /etc/cni/net.d # fails if anything is left
"#;

/// A running container.
struct Container {
    process: Child,
    netns: NetNs,
    address: Ipv4Addr,
    log: PathBuf,
}

impl Container {
    fn start(node: &Node) -> Self {
        let NodeLayout {
            dir, socket, netns, ..
        } = &node.layout;
        let log = dir.join("containerd.log");
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", RUN_CONTAINER, "sh", WEFT])
            .args([socket, dir])
            .arg(netns)
            .args(["portmap", "bandwidth"].map(|name| lab::plugin::reference(name).unwrap()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log).unwrap());
        let mut process = node.netns.run(|| command.spawn()).unwrap().unwrap();
        // If the process has already ended, its log shows the reason.
        let _ = writeln!(process.stdin.as_mut().unwrap(), "hello");
        let mut answer = String::new();
        let mut output = BufReader::new(process.stdout.as_mut().unwrap());
        output.read_line(&mut answer).unwrap();
        let said = fs::read_to_string(&log).unwrap();
        let hint = "needs containerd and runc";
        assert_eq!(answer, "hello\n", "no container ({hint}): {said}");

        let pid = fs::read_to_string(dir.join("pid")).unwrap();
        Self {
            process,
            netns: NetNs::open(format!("/proc/{pid}/ns/net").as_ref()).unwrap(),
            address: address(node).expect("the router knows the container"),
            log,
        }
    }

    fn end(mut self) {
        drop(self.process.stdin.take());
        let status = self.process.wait().unwrap();
        assert!(
            status.success(),
            "{}",
            fs::read_to_string(self.log).unwrap()
        );
    }
}

/// The address of containerd's container according to the router.
fn address(node: &Node) -> Option<Ipv4Addr> {
    let held = node.status().unwrap().ipam.allocations;
    let id = format!("default-{}", node.layout.netns);
    let address = held.into_iter().find(|held| held.container_id == id)?;
    match address.address.addr() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(address) => panic!("{address} is not IPv4"),
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn containers_of_containerd_reach_each_other() {
    let world = cluster(2, 1, &[]);
    let [one, two] = [0, 1].map(|node| Container::start(&world.nodes[node]));
    assert!(pings(&one.netns, two.address, PAYLOAD));
    assert!(pings(&two.netns, one.address, PAYLOAD));
    one.end();
    two.end();
    for node in &world.nodes {
        assert_eq!(address(node), None, "DEL releases it");
    }
}
