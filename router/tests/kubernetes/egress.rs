//! The commands of docs/egress-gateways.md. This machine is the outside, and the nodes' own addresses
//! are the egress addresses.

use std::net::{IpAddr, TcpListener};
use std::sync::mpsc;
use std::thread;

use crate::pages::documented_in;
use crate::{
    all_routers_say, eventually, names, pods_reach_a_service, restart_quickly, sh, sockets,
};

pub(crate) fn pods_leave_through_a_gateway() {
    let nodes = sockets("node", 0).into_iter().map(|socket| socket.ip());
    let nodes: Vec<_> = nodes.filter(IpAddr::is_ipv4).collect();
    let on_node = &names("weft-test", "app=node")[0];
    let routes = sh(&format!(
        "kubectl -n weft-test exec {on_node} -- busybox ip route"
    ));
    let outside = routes.split_once("default via ").unwrap().1;
    let outside = outside.split(' ').next().unwrap();
    let listener = TcpListener::bind((outside, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let (sender, sources) = mpsc::channel();
    thread::spawn(move || while sender.send(listener.accept().unwrap().1.ip()).is_ok() {});
    let pods = names("weft-test", "app=pod");
    let seen = || {
        for pod in &pods {
            let connect = format!("busybox timeout 5 busybox nc {outside} {port}");
            sh(&format!(
                "kubectl -n weft-test exec {pod} -- {connect} || :"
            ));
        }
        Vec::from_iter(sources.try_iter())
    };
    let annotate = |value: &str| {
        sh(&format!(
            "kubectl annotate --overwrite namespace weft-test weft/egress{value}"
        ))
    };

    let commands = documented_in("egress-gateways.md", ("Kubernetes", 0));
    let commands = commands
        .split_once('\n')
        .unwrap()
        .1
        .replace("pay", "weft-test");
    let listed = format!("{},{}", nodes[0], nodes[1]);
    restart_quickly(&commands.replace("192.0.2.102,192.0.2.103", &listed));
    for node in &nodes[..2] {
        annotate(&format!("={node}"));
        eventually("all pods have the gateway's address", || {
            seen() == vec![*node; pods.len()]
        });
    }
    pods_reach_a_service();

    annotate("=node1");
    eventually("the mistake is an Event", || {
        let described = sh(&format!("kubectl -n weft-test describe {}", pods[0]));
        described.contains("invalid weft/egress \"node1\"")
    });
    eventually("the routers say why", || {
        all_routers_say("invalid weft/egress")
    });
    assert_eq!(seen(), [] as [IpAddr; 0]);

    annotate("-");
    eventually("pods have their nodes' addresses", || {
        let seen = seen();
        nodes.iter().all(|node| seen.contains(node))
    });
    // The later steps run with the default settings.
    let (configure, _) = commands.split_once("kubectl annotate").unwrap();
    restart_quickly(&configure.replace("192.0.2.102,192.0.2.103", ""));
}
