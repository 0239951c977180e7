//! The picture in the README: the service map of a lab with real routers and real connections.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{env, fs, process, thread};

use hostnet::netns::NetNs;
use lab::interrupt::Interrupt;
use lab::layout::{Families, Layout};
use lab::policies::PolicyFile;
use lab::progress::Progress;
use lab::world::{Pod, World, WorldOptions};
use serde_json::json;

use crate::browser::Browser;
use crate::pages::Ui;

const NODES: u16 = 3;
/// Each workload, its port, its pods, and how many of them listen.
const WORKLOADS: [(&str, u16, u16, usize); 12] = [
    ("ingress/nginx", 443, 2, 2),
    ("shop/web", 8080, 3, 3),
    ("shop/catalog", 8080, 2, 2),
    ("shop/search", 9200, 3, 2),
    ("shop/cart", 8080, 2, 2),
    ("shop/checkout", 8080, 2, 2),
    ("shop/redis", 6379, 1, 1),
    ("shop/mysql", 3306, 1, 1),
    ("payments/api", 8443, 2, 2),
    ("payments/postgres", 5432, 1, 0),
    ("events/kafka", 9092, 3, 3),
    ("media/images", 8080, 2, 2),
];
/// Clients, their servers, and the bytes of a request.
const TALKS: [(&str, &str, usize); 12] = [
    ("ingress/nginx", "shop/web", 400_000),
    ("ingress/nginx", "media/images", 1_500_000),
    ("shop/web", "shop/catalog", 90_000),
    ("shop/web", "shop/cart", 6000),
    ("shop/web", "shop/checkout", 2000),
    ("shop/catalog", "shop/search", 12_000),
    ("shop/catalog", "shop/mysql", 40_000),
    ("shop/cart", "shop/redis", 1500),
    ("shop/checkout", "payments/api", 500),
    ("shop/checkout", "events/kafka", 9000),
    ("payments/api", "payments/postgres", 500),
    ("payments/api", "events/kafka", 1000),
];
/// The pause between two requests of a pod to a workload.
const PAUSE: Duration = Duration::from_millis(250);

/// `WEFT_PICTURE` names the file that gets the picture.
#[test]
#[ignore = "needs Chromium: .ci/full"]
fn refused_database_of_a_lab_is_red() {
    let world = lab();
    let _clients = talk(&world);
    let ui = Ui::of_router(&world.nodes[0].layout.socket);
    let browser = Browser::start();
    browser.look(1400, 618, "light");
    browser.open(&ui.address);
    let is_complete = format!(
        "document.querySelectorAll('.arrow').length === {} && \
         document.querySelectorAll('.label.failing').length === 2 && \
         [...document.querySelectorAll('.label.working')].every((rate) => rate.textContent.endsWith('b/s'))",
        TALKS.len()
    );
    browser.show(&ui, "traffic");
    browser.wait_for(&is_complete);
    // The first layout was made while the flows appeared.
    browser.run("drawnMap.layout = null; return update()");
    browser.wait_for(&is_complete);
    browser.wait_for(
        "document.querySelector('.label.failing[data-to$=postgres] text').textContent.endsWith('refused')",
    );
    browser.assert_quiet();
    if let Some(file) = env::var_os("WEFT_PICTURE") {
        fs::write(file, browser.picture()).unwrap();
    }
}

fn lab() -> World {
    let pods = WORKLOADS.into_iter().flat_map(|(workload, _, pods, _)| {
        let (namespace, name) = workload.split_once('/').unwrap();
        (0..pods).map(move |number| {
            let name = format!("{name}-{number}");
            let labels = json!({ "statefulset.kubernetes.io/pod-name": name });
            let metadata = json!({ "namespace": namespace, "name": name, "labels": labels });
            json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata }).to_string()
        })
    });
    let pods: Vec<String> = pods.collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("---\n{}", pods.join("\n---\n"))).unwrap();
    let options = WorldOptions {
        layout: Layout {
            name: format!("wp{}", process::id()),
            nodes: NODES,
            pods: u16::try_from(pods.len()).unwrap().div_ceil(NODES),
            underlay_mtu: 1500,
            underlay: Families::Ipv4,
        },
        weft: env!("CARGO_BIN_EXE_weft").into(),
        cni: None,
        detached: false,
        supervised: false,
        policies: Some(PolicyFile::read(&[file.path()]).unwrap()),
        encrypted: false,
        router_args: Vec::new(),
    };
    World::build(&options, &Interrupt::default(), &mut Progress::silent()).unwrap()
}

/// Starts the servers and the clients. The clients end when the result is dropped.
fn talk(world: &World) -> Vec<Sender<()>> {
    let mut clients = Vec::new();
    for (server, port, _, listening) in WORKLOADS {
        let address = |pod: &Pod| SocketAddr::new(pod.address.addr(), port);
        for pod in pods_of(world, server).take(listening) {
            let listener = pod.netns.run(|| TcpListener::bind(address(pod)));
            let listener = listener.unwrap().unwrap();
            thread::spawn(move || {
                for mut stream in listener.incoming().flatten() {
                    let _ = io::copy(&mut stream, &mut io::sink());
                    let _ = stream.write_all(b"ok");
                }
            });
        }
        for (client, _, bytes) in TALKS.into_iter().filter(|talk| talk.1 == server) {
            for pod in pods_of(world, client) {
                let servers: Vec<_> = pods_of(world, server).map(address).collect();
                let netns = NetNs::open(&NetNs::path(&pod.layout.netns)).unwrap();
                let (running, ended) = mpsc::channel();
                clients.push(running);
                thread::spawn(move || {
                    let mut servers = servers.iter().cycle();
                    while ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                        let server = *servers.next().unwrap();
                        // The page shows the failures.
                        let _ = netns.run(|| request(server, bytes));
                    }
                });
            }
        }
    }
    clients
}

fn request(server: SocketAddr, bytes: usize) -> io::Result<()> {
    let mut stream = TcpStream::connect(server)?;
    stream.write_all(&vec![0; bytes])?;
    stream.shutdown(std::net::Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new()).map(drop)
}

fn pods_of<'a>(world: &'a World, workload: &'a str) -> impl Iterator<Item = &'a Pod> {
    let pods = world.pods.iter();
    pods.filter(move |pod| pod.identity.to_string().starts_with(workload))
}
