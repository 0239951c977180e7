//! Histories that only look for leaks. They have more policies, sometimes a gateway or an API server,
//! and pods that send forbidden datagrams without a pause.

use std::ffi::OsString;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::inside::shell;
use lab::layout::PodLayout;
use lab::probe::port;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use super::monitor::{self, PORT};
use super::plan::Plan;
use super::pods::PERMANENT;
use super::story::Finding;
use super::{History, OUTSIDE, lock, repeat};
use crate::apiserver::ApiServer;
use crate::case::Case;
use crate::cluster::{THIRD, wait};
use crate::values::Settings;

/// The numbers of the pod that may talk to nobody, and of the one that takes the client's address.
pub(super) const JAILED: u16 = 7;
pub(super) const GUEST: u16 = 8;
/// The pods that may reach the server. The second has the fixed address, until that moves on.
pub(super) const TRUSTED: [&str; 2] = ["node2-pod1", "node1-pod9"];
pub(super) const API_PORT: u16 = 6443;
/// A second address of the machine outside, which pods reach through the gateway.
const PARTNER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 101);
const FORBIDDEN_INTERVAL: Duration = Duration::from_millis(10);

/// The first routers only make the network. The policies come with their successors.
static OPEN: [Settings; 2] = [open(false), open(true)];
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    runtime.expect("threads can be started")
});

const fn open(dual: bool) -> Settings {
    Settings {
        name: "open",
        password: true,
        guarded: false,
        dual,
    }
}

pub(super) struct Seams {
    /// Without it, the policies are files.
    pub(super) api: Option<ApiServer>,
    /// The source that [`PARTNER`] has to see, and whether it has.
    gateway: Option<(Ipv4Addr, AtomicBool)>,
    partner: UdpSocket,
    /// The address that [`GUEST`] asks for.
    pub(super) taken: Mutex<String>,
}

/// Runs the history with this number.
pub(crate) fn run(number: u64) -> Result<()> {
    let plan = Plan::draw_seams(number);
    let settings = &OPEN[usize::from(plan.case.settings.dual)];
    let mut history = History::build(Case {
        settings,
        ..plan.case
    })?;
    history.case = plan.case;
    history.seams = Some(Seams::new(&history, &plan)?);
    let outcome = history.enforce().and_then(|()| {
        std::thread::scope(|scope| {
            let _sending = repeat(scope, FORBIDDEN_INTERVAL, || history.try_forbidden());
            history.with_traffic(|| {
                history.play(&plan.events)?;
                history.await_recovery()
            })
        })
    });
    history.conclude(&plan, outcome)
}

impl Seams {
    fn new(history: &History, plan: &Plan) -> Result<Self> {
        let switch = &history.switch;
        shell(switch, &format!("ip address add {PARTNER}/24 dev underlay"))?;
        let partner = port::udp(switch, (PARTNER, PORT))?;
        partner.set_nonblocking(true)?;
        let listener = port::tcp(switch, (OUTSIDE.parse::<Ipv4Addr>()?, API_PORT))?;
        let _inside = RUNTIME.enter();
        let gateway = history.machines[THIRD].layout.address;
        Ok(Self {
            api: plan.has_api.then(|| ApiServer::on(listener)),
            gateway: plan.has_gateway.then(|| (gateway, AtomicBool::new(false))),
            partner,
            taken: Mutex::default(),
        })
    }

    /// Each with its collection of the API.
    fn manifests(&self) -> [(&'static str, Value); 3] {
        let named = |names: &[&str]| json!({"matchExpressions": [{"key": "name", "operator": "In", "values": names}]});
        let policy = |name: &str, spec: Value| {
            let metadata = json!({"name": name, "namespace": "lab"});
            let (version, kind) = ("networking.k8s.io/v1", "NetworkPolicy");
            let policy =
                json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
            ("networkpolicies", policy)
        };
        let mut annotations = json!({"weft/addresses": "10.32.0.0/12"});
        if let Some((gateway, _)) = &self.gateway {
            annotations["weft/egress"] = json!(gateway);
            annotations["weft/egress-to"] = json!(PARTNER);
        }
        let metadata = json!({"name": "lab", "annotations": annotations});
        let ingress = json!([{"from": [{"podSelector": named(&TRUSTED)}]}]);
        let jailed = named(&["node1-pod7", "node2-pod7", "node3-pod7"]);
        [
            (
                "namespaces",
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}),
            ),
            policy(
                "server",
                json!({"podSelector": named(&["node3-pod1"]), "ingress": ingress}),
            ),
            policy(
                "jail",
                json!({"podSelector": jailed, "policyTypes": ["Ingress", "Egress"]}),
            ),
        ]
    }

    /// Stores the manifests. Returns the flags with which routers find them.
    fn define(&self, directory: PathBuf) -> Result<Vec<OsString>> {
        if let Some(api) = &self.api {
            for (collection, manifest) in self.manifests() {
                api.set(collection, manifest);
            }
            return Ok(vec!["--kubernetes".into()]);
        }
        fs::create_dir_all(&directory)?;
        for (number, (_, manifest)) in self.manifests().iter().enumerate() {
            let file = directory.join(format!("{number}.yaml"));
            fs::write(file, manifest.to_string())?;
        }
        Ok(vec!["--policies".into(), directory.into()])
    }

    /// Tells the API server of a pod that is about to start.
    pub(super) fn describe(&self, pod: &PodLayout) {
        let (name, node) = (&pod.name, format!("node{}", pod.node));
        let metadata = json!({"name": name, "namespace": "lab", "labels": {"name": name}});
        let spec = json!({"nodeName": node, "containers": []});
        if let Some(api) = &self.api {
            api.set("pods", json!({"metadata": metadata, "spec": spec}));
        }
    }
}

impl History {
    /// Restarts the routers with the policies, and replaces the pods.
    fn enforce(&self) -> Result<()> {
        let Some(seams) = &self.seams else {
            return Ok(());
        };
        let mut cluster = lock(&self.cluster);
        let flags = seams.define(cluster.world.layout().policies())?;
        let flags = [flags, vec!["--ipam-hold-down=1s".into()]].concat();
        cluster.further = [flags.clone(), flags.clone(), flags];
        if let Some((gateway, _)) = &seams.gateway {
            cluster.further[THIRD].push(format!("--egress-addresses={gateway}").into());
        }
        if let Some(api) = &seams.api {
            for node in self.machines.iter().map(|machine| &machine.layout) {
                api.set_node(&node.name, &node.name, &node.address.to_string());
            }
            let program = with_kubeconfig(&cluster.tested, &cluster.world.layout().dir())?;
            cluster.executables = [program.clone(), program.clone(), program];
        }
        drop(cluster);
        for node in 0..self.machines.len() {
            for number in PERMANENT {
                self.delete_pod(node, number, false);
            }
            wait(|| self.sync_pods(node))?;
        }
        // Routers without policies keep no record of ended pods, so the ends have to spread first.
        std::thread::sleep(Duration::from_secs(1));
        for (node, machine) in self.machines.iter().enumerate() {
            self.stop(node, Signal::SIGTERM)?;
            self.start(node)?;
            *lock(&machine.runtime.wanted) = PERMANENT.into();
        }
        (0..self.machines.len()).try_for_each(|node| wait(|| self.sync_pods(node)))
    }

    /// Sends each forbidden datagram once, and judges what has arrived outside.
    fn try_forbidden(&self) {
        let Some(seams) = &self.seams else { return };
        self.send_denied();
        for end in self.running_pods() {
            if seams.gateway.is_some() || end.pod.layout.number == JAILED {
                self.monitor.send_outside(&end, PARTNER.into());
            }
        }
        let mut buffer = [0; monitor::SMALL];
        while let Ok((_, source)) = seams.partner.recv_from(&mut buffer) {
            let [_, _, from, _] = monitor::header(&buffer);
            let datagram = format!("{from} to the outside, from {source}");
            match &seams.gateway {
                _ if self.is_jailed(from) => self.story.report(Finding::Denied, &datagram),
                Some((gateway, is_seen)) if source.ip() == *gateway => is_seen.store(true, Relaxed),
                _ => self.story.report(Finding::WrongAddress, &datagram),
            }
        }
    }

    /// A cluster that stays closed has no leaks either, so all allowed traffic has to return.
    fn await_recovery(&self) -> Result<()> {
        self.story.note("all repaired");
        let gateway = self.seams.as_ref().and_then(|seams| seams.gateway.as_ref());
        let is_seen = gateway.map(|(_, is_seen)| is_seen);
        is_seen.inspect(|is_seen| is_seen.store(false, Relaxed));
        wait(|| {
            let missing = self.missing()?;
            ensure!(missing.is_empty(), "missing: {missing:?}");
            let has_gateway = is_seen.is_none_or(|is_seen| is_seen.load(Relaxed));
            ensure!(has_gateway, "nothing leaves through the gateway");
            Ok(())
        })
    }
}

/// Writes a script that runs the program as a client of the API server.
fn with_kubeconfig(program: &Path, directory: &Path) -> Result<PathBuf> {
    let [config, script] = ["kubeconfig", "weft"].map(|name| directory.join(name));
    let content = json!({
        "current-context": "c",
        "clusters": [{"name": "c", "cluster": {"server": format!("http://{OUTSIDE}:{API_PORT}")}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "namespace": "kube-system"}}],
    });
    fs::write(&config, content.to_string())?;
    let (config, program) = (config.display(), program.display());
    let text = format!("#!/bin/sh\nKUBECONFIG='{config}' exec '{program}' \"$@\"\n");
    fs::write(&script, text)?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(script)
}
