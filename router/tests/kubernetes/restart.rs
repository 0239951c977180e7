//! Traffic between the pods of two nodes while all routers are replaced.

use std::collections::BTreeSet;
use std::thread;

use crate::{
    SURGE, all_routers_say, becomes_true, documented, eventually, names, pods_reach_pods, sh,
};

/// The probes run in a pod for as long as this file exists.
const RUNNING: &str = "/dev/shm/running";
/// The output of `ping` goes to this file, with the destination appended.
const ANSWERS: &str = "/dev/shm/answers-";
/// The port of the TCP connection.
const PORT: u16 = 9000;
/// The pings that are counted after an update. They take at least 6 s, in which a new router takes
/// over the policies' rules.
const LATER_PINGS: i32 = 600;
const ROLLED_OUT: &str = "kubectl -n kube-system rollout status daemonset weft";

/// With the manifest's password, and a policy that allows the pods by a label.
pub(crate) fn rolling_restart_loses_no_packet() {
    loses_no_packet(
        || {
            eventually("the kernel carries the packets", uses_kernel);
        },
        || {
            sh(&format!(
                "kubectl -n kube-system rollout restart daemonset weft\n{ROLLED_OUT}"
            ));
            eventually("the kernel carries the packets again", uses_kernel);
        },
    );
}

/// The same with encryption. Afterwards, a release that cannot start stops at the first node.
pub(crate) fn update_with_surge_loses_no_encrypted_packet() {
    let routers = || names("kube-system", "app.kubernetes.io/name=weft");
    loses_no_packet(
        || (),
        || {
            let pause = r#"kubectl -n kube-system patch daemonset weft -p '{"spec":{"minReadySeconds":0}}'"#;
            sh(&format!("{}\n{pause}\n{ROLLED_OUT}", documented(SURGE)));
            eventually("the old pods are gone", || routers().len() == 2);

            let before = routers();
            sh(&format!(
                "{}\nkubectl -n kube-system set env daemonset/weft -c weft WEFT_METRICS_ADDRESS=192.0.2.77:1",
                pause.replace(":0", ":30")
            ));
            eventually("a router has failed and the old one is back", || {
                let log = |router| sh(&format!("kubectl -n kube-system logs {router} -c weft"));
                before
                    .iter()
                    .any(|router| log(router).contains("the successor has ended"))
            });
            sh("kubectl -n kube-system set env daemonset/weft -c weft WEFT_METRICS_ADDRESS-");
            eventually("only the old pods are left", || routers() == before);
            sh(pause);
        },
    );
    eventually("links are encrypted", || all_routers_say(" up, encrypted"));
}

fn loses_no_packet(prepare: impl FnOnce(), update: impl FnOnce()) {
    let pods = names("weft-test", "app=pod");
    let [first, second] = [&pods[0], &pods[1]];
    // Each pod has an address of each family.
    let mut paths = Vec::new();
    for (from, to) in [(first, second), (second, first)] {
        let path = "jsonpath={.status.podIPs[*].ip}";
        let addresses = sh(&format!("kubectl -n weft-test get {to} -o '{path}'"));
        paths.extend(addresses.split(' ').map(|to| (from, to.to_owned())));
    }
    let answers = |(from, to): &(&String, String)| {
        exec(from, &format!("ping -c 1 -W 1 {to} || true")).contains("seq=")
    };
    sh("kubectl apply -f router/tests/kubernetes/policies.yaml");
    eventually("pods are closed", || !paths.iter().any(answers));
    sh("kubectl -n weft-test label pods -l app=pod client=yes");
    eventually("pods are open by label", || paths.iter().all(answers));
    prepare();

    for pod in [first, second] {
        exec(pod, &format!("rm -f {ANSWERS}*; touch {RUNNING}"));
    }
    let lines = thread::scope(|scope| {
        let stop = Stop([first, second]);
        for (from, to) in &paths {
            scope.spawn(|| exec(from, &ping(to)));
        }
        let receive = format!("timeout 900 nc -l -p {PORT} -e busybox cat");
        scope.spawn(move || exec(second, &receive));
        let has_socket = |state| {
            let sockets = exec(second, "netstat -atn");
            let port = format!(":{PORT} ");
            let mut sockets = sockets.lines();
            sockets.any(|socket| socket.contains(&port) && socket.contains(state))
        };
        eventually("the server listens", || has_socket("LISTEN"));
        let lines = scope.spawn(|| exec(first, &send_lines(&paths[0].1)));
        eventually("the connection is open", || has_socket("ESTABLISHED"));
        eventually("all pings run", || {
            paths
                .iter()
                .all(|(from, to)| !answered(from, to).is_empty())
        });

        leaves_pods_alone(update);
        assert_no_ping_is_lost(&paths);
        drop(stop);
        lines.join().unwrap()
    });
    let numbers = lines
        .strip_suffix("\nend")
        .unwrap_or_else(|| panic!("the connection broke: {lines}"));
    let numbers = numbers.lines().map(|line| line.parse::<usize>().unwrap());
    assert!(
        numbers.enumerate().all(|(sent, received)| sent == received),
        "{lines}"
    );

    sh("kubectl delete -f router/tests/kubernetes/policies.yaml
        kubectl -n weft-test label pods -l app=pod client-");
    eventually("pods are open again", || paths.iter().all(answers));
    pods_reach_pods();
}

/// Checks that no pod restarts or changes its address, and that all nodes stay Ready.
fn leaves_pods_alone(update: impl FnOnce()) {
    let columns = ".metadata.uid,:.status.podIP,:.status.containerStatuses[*].restartCount";
    // If a node became NotReady, this time would change.
    let ready = r#"{.items[*].status.conditions[?(@.type=="Ready")].lastTransitionTime}"#;
    let state = || {
        sh(&format!(
            "kubectl -n weft-test get pods -o 'custom-columns=:{columns}'
             kubectl get nodes -o 'jsonpath={ready}'"
        ))
    };
    let before = state();
    update();
    assert_eq!(state(), before);
}

/// Ends the probes in these pods, also after a panic.
struct Stop<'a>([&'a String; 2]);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        for pod in self.0 {
            exec(pod, &format!("rm {RUNNING}"));
        }
    }
}

fn uses_kernel() -> bool {
    let routers = names("kube-system", "app.kubernetes.io/name=weft");
    routers.iter().all(|router| {
        let links = format!("kubectl -n kube-system exec {router} -- weft status links || true");
        sh(&links).contains("kernel vxlan")
    })
}

/// Sends 100 numbered datagrams a second. They are ICMP, because busybox has no client for UDP.
fn ping(to: &str) -> String {
    format!(
        "ping -i 0.01 {to} >{ANSWERS}{to} &
         while [ -e {RUNNING} ]; do sleep 0.1; done; kill -INT $!; wait"
    )
}

/// Sends numbered lines on one connection, and prints those that come back.
fn send_lines(to: &str) -> String {
    format!(
        "n=0; {{ while [ -e {RUNNING} ]; do echo $n; n=$((n + 1)); sleep 0.05; done; echo end; }} |
           timeout 900 nc {to} {PORT}"
    )
}

/// Waits for the answer to each ping so far, and to [`LATER_PINGS`] more.
fn assert_no_ping_is_lost(paths: &[(&String, String)]) {
    let lasts = paths
        .iter()
        .map(|(from, to)| answered(from, to).last().unwrap() + LATER_PINGS);
    for ((from, to), last) in paths.iter().zip(lasts.collect::<Vec<_>>()) {
        let mut lost = Vec::new();
        let is_complete = becomes_true(|| {
            let answered = answered(from, to);
            lost = (0..=last).filter(|seq| !answered.contains(seq)).collect();
            lost.is_empty()
        });
        assert!(is_complete, "lost from {from} to {to}: {lost:?}");
    }
}

/// The numbers of the pings that have an answer so far.
fn answered(from: &str, to: &str) -> BTreeSet<i32> {
    let output = exec(from, &format!("cat {ANSWERS}{to} || true"));
    let parse = |text: &str| text.split_once(' ')?.0.parse::<u16>().ok();
    let sequence = output.split("seq=").skip(1).filter_map(parse);
    // ICMP's sequence number wraps after 11 minutes.
    let (mut previous, mut number) = (0, 0);
    sequence
        .map(|seq| {
            number += i32::from(seq.wrapping_sub(previous).cast_signed());
            previous = seq;
            number
        })
        .collect()
}

/// Runs a script in a pod. It must not contain a single quote.
fn exec(pod: &str, script: &str) -> String {
    sh(&format!(
        "kubectl -n weft-test exec {pod} -- busybox sh -c '{script}'"
    ))
}
