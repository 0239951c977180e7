//! Traffic between the pods of two nodes while all routers are replaced.

use std::thread;

use crate::{
    SURGE, all_routers_say, becomes_true, documented, eventually, names, pods_reach_pods, routers,
    sh,
};

/// The probes run in a pod for as long as this file exists.
const RUNNING: &str = "/dev/shm/running";
/// The output of `ping` goes to this file, with the destination appended.
const ANSWERS: &str = "/dev/shm/answers-";
/// The port of the TCP connection.
const PORT: u16 = 9000;
/// The pings that are counted after an update. They take at least 6 s, in which a new router takes
/// over the policies' rules.
const LATER_PINGS: i64 = 600;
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
    loses_no_packet(
        || (),
        || {
            let surge = documented(SURGE);
            sh(&format!("{surge}\n{ROLLED_OUT}"));
            eventually("the old pods are gone", || routers().len() == 2);
            stops_at_the_first_node(
                "kubectl -n kube-system set env daemonset/weft -c weft WEFT_METRICS_ADDRESS=192.0.2.77:1",
                "this update has failed",
            );
        },
    );
    eventually("links are encrypted", || all_routers_say(" up, encrypted"));
}

/// Surge is on. The node is cut off during each trial.
pub(crate) fn wrong_password_stops_at_the_first_node() {
    leaves_pods_alone(|| {
        stops_at_the_first_node(
            "kubectl -n kube-system create secret generic weft --from-literal=password=a-mistyped-password
             kubectl -n kube-system rollout restart daemonset weft",
            "this update has failed twice",
        );
    });
    sh("kubectl -n kube-system delete secret weft");
    eventually("health is good", || all_routers_say("health     good"));
}

/// Starts a bad update, waits until the new pod logs `verdict`, and rolls back.
fn stops_at_the_first_node(update: &str, verdict: &str) {
    let before = routers();
    sh(update);
    eventually(verdict, || {
        let (old, new): (Vec<_>, Vec<_>) =
            routers().into_iter().partition(|pod| before.contains(pod));
        assert!(
            old == before && new.len() <= 1,
            "the update goes on: {old:?}, {new:?}"
        );
        let log = |pod| {
            sh(&format!(
                "kubectl -n kube-system logs {pod} -c weft || true"
            ))
        };
        new.iter().any(|pod| log(pod).contains(verdict))
    });
    pods_reach_pods();
    sh("kubectl -n kube-system rollout undo daemonset weft");
    eventually("only the old pods are left", || routers() == before);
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
    let before: Vec<_> = paths.iter().map(Pings::of).collect();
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
        await_pings(&paths, 1);

        leaves_pods_alone(update);
        await_pings(&paths, LATER_PINGS);
        drop(stop);
        lines.join().unwrap()
    });
    for (path, before) in paths.iter().zip(&before) {
        assert_no_ping_is_lost(path, before);
    }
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

/// Waits until each pod has sent this many more pings.
fn await_pings(paths: &[(&String, String)], more: i64) {
    let before: Vec<_> = paths.iter().map(Pings::of).collect();
    eventually("all pings run", || {
        let mut paths = paths.iter().zip(&before);
        paths.all(|(path, before)| Pings::of(path).sent >= before.sent + more)
    });
}

fn assert_no_ping_is_lost(path: &(&String, String), before: &Pings) {
    let (from, to) = path;
    let lost = || Pings::of(path).unanswered - before.unanswered;
    assert!(
        becomes_true(|| lost() == 0),
        "{} pings lost from {from} to {to}",
        lost()
    );
    // A duplicate would make up for a loss. The numbers wrap at 65,536.
    let numbers = format!("grep -o seq=[0-9]* {ANSWERS}{to} | head -n 60000");
    let duplicates = exec(from, &format!("{numbers} | sort | uniq -d"));
    assert_eq!(duplicates, "", "duplicates from {from} to {to}");
}

/// The kernel's counters for one pod and family. busybox's `ping` has a receive buffer of 7 KB, so it
/// misses some of the answers that arrive together after a handover.
struct Pings {
    sent: i64,
    unanswered: i64,
}

impl Pings {
    fn of((from, to): &(&String, String)) -> Self {
        let (counters, names) = if to.contains(':') {
            (
                exec(from, "cat /proc/net/snmp6"),
                ["Icmp6OutEchos", "Icmp6InEchoReplies"],
            )
        } else {
            (
                exec(from, "grep Icmp: /proc/net/snmp"),
                ["OutEchos", "InEchoReps"],
            )
        };
        let words: Vec<_> = counters.split_whitespace().collect();
        // IPv6 has a line for each counter. IPv4 has a line of names, and one of values.
        let distance = if to.contains(':') { 1 } else { words.len() / 2 };
        let [sent, answered] = names.map(|name| {
            let index = words.iter().position(|word| *word == name).unwrap();
            words[index + distance].parse::<i64>().unwrap()
        });
        Self {
            sent,
            unanswered: sent - answered,
        }
    }
}

/// Runs a script in a pod. It must not contain a single quote.
fn exec(pod: &str, script: &str) -> String {
    sh(&format!(
        "kubectl -n weft-test exec {pod} -- busybox sh -c '{script}'"
    ))
}
