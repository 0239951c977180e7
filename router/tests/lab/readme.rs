//! What the README says about the switch, and the ports that status and manual name.

use std::fs;
use std::net::SocketAddr;

use serde_json::Value;

use super::{Turn, text, weft};

/// The rest of a page's command that begins like this.
fn documented(page: &str, start: &str) -> String {
    let page = fs::read_to_string(format!("{}/../{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let rest = page.split_once(start).unwrap().1;
    rest.split(['`', '\n']).next().unwrap().to_owned()
}

fn output(command: &str) -> String {
    let output = weft(&Vec::from_iter(command.split_whitespace()));
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

fn json(command: &str) -> Value {
    serde_json::from_str(&output(&format!("{command} --json"))).unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn documented_lab_shows_the_router_forwarding() {
    let _turn = Turn::take();
    let path = documented("README.md", "cargo run -- lab --datapath");
    let page = output(&format!("lab up --nodes 2 --pods 1 --datapath {path}"))
        + &output("lab show --no-throughput");
    for part in [
        "bridge weft",
        "weft-tap",
        "router, vxlan",
        "destination port 6784",
    ] {
        assert!(page.contains(part), "{part:?} is not on the page:\n{page}");
    }

    let status = json("lab exec node1 -- weft status");
    let remote = &json("lab exec node2 -- weft status")["pods"][0]["mac"];
    let mut learned = status["macs"].as_array().unwrap().iter();
    assert!(
        learned.any(|one| one["mac"] == *remote && one["port"] == "node2"),
        "{status:#}"
    );
    assert_eq!(status["ipam"]["peers"].as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "needs root: .ci/run"]
fn status_and_tcpdump_show_the_port_of_a_ping() {
    let tcpdump = documented("docs/ports.md", "tcpdump ");
    for (datapath, port) in [("auto", 6786), ("userspace", 6784)] {
        let _turn = Turn::take();
        output(&format!("lab up --nodes 2 --pods 1 --datapath {datapath}"));
        let link = &json("lab exec node1 -- weft status links")[0];
        let address = link["kernel"]["address"]
            .as_str()
            .or(link["address"].as_str());
        let address: SocketAddr = address.unwrap().parse().unwrap();
        assert_eq!(address.port(), port);
        for part in ["links", "-v"] {
            let table = output(&format!("lab exec node1 -- weft status {part}"));
            let mut rows = table.lines().skip_while(|row| !row.starts_with("node2 "));
            let row = rows.find(|row| row.contains(" up ")).unwrap();
            assert!(row.contains(&address.to_string()), "{table}");
        }

        let pod = &json("lab status")["pods"][1]["address"];
        let (pod, _) = pod.as_str().unwrap().split_once('/').unwrap();
        let script = format!(
            "ip netns exec weft-lab-node1-pod1 ping -i 0.1 -s 777 {pod} >/dev/null &
             timeout 60 tcpdump -l {tcpdump} | grep -m1 -B1 'echo request.*length 785'
             kill $!"
        );
        let seen = weft(&["lab", "exec", "node1", "--", "sh", "-c", &script]);
        let outer = format!("> {}.{port}: VXLAN", address.ip());
        assert!(text(&seen.stdout).contains(&outer), "{seen:?}");
    }
}
