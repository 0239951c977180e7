//! `ADD`: creates a pod's interface on the overlay.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use control::{AttachRequest, Attachment, AttachmentRef, Client, ClientError, ErrorCode};
use hostnet::errors::ResultExt as _;
use hostnet::{Link, LinkKind, NetNs, Netlink, VethRequest};
use ipnet::IpNet;
use serde_json::Value;
use wire::Mac;
use wire::ethernet::IPV6_MIN_MTU;

use crate::config::{Config, Dns, Route};
use crate::delegate::{Addresses, Delegate};
use crate::env::{Parameters, Verb};
use crate::error::{CniError, Code};
use crate::namespace::{self, NamespaceLock};
use crate::result::{Interface, PrevResult, Wired, add_result};
use crate::{del, pod_settings, replaced, source_routes, veth};

/// The result of a successful `ADD`.
pub(crate) struct Added {
    pub(crate) result: Value,
    pub(crate) summary: String,
    pub(crate) undo: Undo,
}

/// Attaches the pod. After an error, nothing remains.
///
/// For `may_be_limited`, see [`crate::bandwidth`].
pub(crate) fn add(
    parameters: &Parameters,
    config: &Config,
    delegate: Option<Delegate>,
    may_be_limited: bool,
    router: &Client,
    release: Client,
) -> Result<Added, CniError> {
    let attachment = &parameters.attachment;
    let netns = parameters
        .netns
        .as_deref()
        .expect("ADD always has a namespace");
    let prev = config
        .prev_result
        .clone()
        .map(PrevResult::parse)
        .transpose()?;
    if let (true, [Some(address), _]) = (config.no_address, requested(config, parameters)) {
        return Err(CniError::new(
            Code::InvalidConfig,
            format!("the pod asks for {address}, but \"ipam\": {{}} gives no address"),
            "remove ipam for an address of weft's range, or use the IPAM plugin static",
        ));
    }
    let ports = config.ports()?;
    let ns = namespace::open(netns)?;
    namespace::refuse_own(&ns, netns)?;
    // From here on, no other call can change this container's attachments. Otherwise the name could
    // be taken after the check.
    let held = NamespaceLock::wait(&ns)?;
    let mut host =
        Netlink::open().map_err(|error| CniError::kernel("cannot open netlink", &error))?;
    let mut pod = Netlink::open_in(&ns)
        .map_err(|error| CniError::kernel("cannot open netlink in the pod", &error))?;
    refuse_taken_name(&mut pod, &attachment.ifname)?;
    // The name in the pod is free, so the other end is in a previous namespace of this container.
    if veth::find(&mut host, attachment)?.is_some() {
        veth::remove(&mut host, attachment)?;
    }

    let mut undo = Undo {
        release,
        attachment: attachment.clone(),
        veth: false,
        router: false,
        delegate: None,
        _held: held,
    };
    let delegated = match delegate {
        Some(delegate) => {
            let delegated = delegate.add();
            // A failed call may still have reserved an address.
            undo.delegate = Some(delegate);
            match delegated {
                Ok(delegated) => Some(delegated),
                Err(error) => return Err(error.with_cleanup_errors(&undo.run())),
            }
        }
        None => None,
    };
    let mac = config
        .mac
        .or(parameters.args.mac)
        .unwrap_or_else(random_mac);
    let mut request = attach_request(parameters, config, netns, mac, delegated.as_ref());
    request.ports.extend(ports);
    let answer = attach(router, &request);
    undo.router = !matches!(&answer, Err(error) if certainly_not_allocated(error));
    let interface_config = match answer {
        Ok(answer) => InterfaceConfig::of(config, answer, delegated),
        Err(error) => return Err(CniError::from(error).with_cleanup_errors(&undo.run())),
    };
    let wired = Wiring {
        parameters,
        config,
        interface_config: &interface_config,
        mac,
        netns,
        ns: &ns,
        may_be_limited,
    }
    .make(&mut host, &mut pod, &mut undo.veth);
    match wired {
        Ok((wired, remark)) => Ok(Added {
            result: add_result(config, prev.as_ref(), &wired),
            summary: format!(
                "{} on {}{remark}",
                list(&interface_config.addresses),
                interface_config.attachment.bridge
            ),
            undo,
        }),
        Err(error) => Err(error.with_cleanup_errors(&undo.run())),
    }
}

/// Requests the addresses. If the router is being replaced, waits for the next one.
pub(crate) fn attach(router: &Client, request: &AttachRequest) -> Result<Attachment, ClientError> {
    replaced::retry(|| {
        let answer = router.attach(request);
        answer.map_err(|error| {
            let away = replaced::is_restarting(router, &error);
            (error, away)
        })
    })
}

/// A random MAC address for a pod's interface. It is not derived from the container ID, because
/// `cnitool` and users may use the same ID on several nodes.
fn random_mac() -> Mac {
    let [_, _, a, b, c, d, e, f] = RandomState::new().hash_one(()).to_be_bytes();
    Mac::local([a, b, c, d, e, f])
}

/// The interface's configuration from the router or another IPAM plugin.
pub(crate) struct InterfaceConfig {
    /// The router's answer.
    attachment: Attachment,
    pub(crate) addresses: Vec<IpNet>,
    /// At most one per family.
    pub(crate) gateways: Vec<IpAddr>,
    routes: Vec<Route>,
    /// Whether the configuration asks for these routes. If not, an existing default route takes
    /// precedence.
    routes_wanted: bool,
    dns: Dns,
}

impl InterfaceConfig {
    fn has_ipv6(&self) -> bool {
        self.addresses.iter().any(|net| net.addr().is_ipv6())
    }

    fn of(config: &Config, attachment: Attachment, delegated: Option<Addresses>) -> Self {
        let own = gateways(config, &attachment);
        let (addresses, gateways, routes, dns) = match delegated {
            None => (attachment.addresses.clone(), own, None, Dns::default()),
            Some(delegated) => {
                // The node's own address, if the pod's subnet contains it.
                let is_near = |gw: &IpAddr| delegated.addresses.iter().any(|net| net.contains(gw));
                let mut gateways = delegated.gateways;
                for gw in own.into_iter().filter(is_near) {
                    if !gateways.iter().any(|has| has.is_ipv4() == gw.is_ipv4()) {
                        gateways.push(gw);
                    }
                }
                (
                    delegated.addresses,
                    gateways,
                    Some(delegated.routes),
                    delegated.dns,
                )
            }
        };
        let asked_for = config.routes.clone().or(routes);
        Self {
            routes_wanted: asked_for.is_some(),
            routes: match asked_for {
                Some(routes) => with_next_hops(routes, &gateways),
                None => usual_routes(config, &addresses, &gateways),
            },
            attachment,
            addresses,
            gateways,
            dns,
        }
    }
}

/// Adds the gateway of their family to routes without a next hop.
pub(crate) fn with_next_hops(routes: Vec<Route>, gateways: &[IpAddr]) -> Vec<Route> {
    let gateway_of = |dst: IpNet| {
        let same = |gw: &&IpAddr| gw.is_ipv4() == dst.addr().is_ipv4();
        gateways.iter().find(same).copied()
    };
    let complete = |route: Route| {
        let on_link = route.more.scope == Some(SCOPE_LINK);
        let gateway = || gateway_of(route.dst).filter(|_| !on_link);
        Route {
            dst: route.dst.trunc(),
            gw: route.gw.or_else(gateway),
            ..route
        }
    };
    routes.into_iter().map(complete).collect()
}

/// `RT_SCOPE_LINK` (linux/rtnetlink.h): the destination is on the link.
const SCOPE_LINK: u8 = 253;

/// The pod's gateways. The node is none in a secondary attachment.
pub(crate) fn gateways(config: &Config, attachment: &Attachment) -> Vec<IpAddr> {
    match config.is_secondary {
        true => Vec::from_iter(config.gateway),
        false => with_gateway(config.gateway, &attachment.gateways),
    }
}

/// The routes of a configuration that has none. IPv6 has one for multicast on each interface.
pub(crate) fn usual_routes(config: &Config, own: &[IpNet], gateways: &[IpAddr]) -> Vec<Route> {
    if !config.is_secondary {
        return default_routes(gateways);
    }
    let multicast = Route::via(IpNet::new_assert([224, 0, 0, 0].into(), 4), None);
    let has_ipv4 = own.iter().any(|address| address.addr().is_ipv4());
    Vec::from_iter(has_ipv4.then_some(multicast))
}

/// Replaces the gateway of the same family with the one from the configuration.
fn with_gateway(named: Option<IpAddr>, gateways: &[IpAddr]) -> Vec<IpAddr> {
    let others = gateways
        .iter()
        .filter(|gw| named.is_none_or(|named| named.is_ipv4() != gw.is_ipv4()));
    named.iter().chain(others).copied().collect()
}

/// Whether it is certain that the router has allocated nothing. Otherwise the answer may have been
/// lost.
pub(crate) fn certainly_not_allocated(error: &ClientError) -> bool {
    match error {
        ClientError::Api(error) => !matches!(error.code, ErrorCode::Deadline | ErrorCode::Internal),
        ClientError::Connect { .. } => true,
        ClientError::Closed { .. }
        | ClientError::Deadline { .. }
        | ClientError::Protocol { .. } => false,
    }
}

/// Removes a failed or unreported attachment.
pub(crate) struct Undo {
    release: Client,
    attachment: AttachmentRef,
    /// Whether the interface was created.
    veth: bool,
    /// Whether the router may have allocated or recorded something.
    router: bool,
    /// The other IPAM plugin, if it was called.
    delegate: Option<Delegate>,
    /// Keeps other calls out until everything is undone.
    _held: NamespaceLock,
}

impl Undo {
    /// Undoes everything. Returns the errors.
    pub(crate) fn run(self) -> Vec<String> {
        let mut errors = Vec::new();
        if self.veth {
            let removed = Netlink::open()
                .map_err(|error| CniError::kernel("cannot open netlink", &error))
                .and_then(|mut netlink| veth::remove(&mut netlink, &self.attachment));
            if let Err(error) = removed {
                // While the pod has the interface, its address must stay allocated.
                return vec![error.to_string()];
            }
        }
        if self.router
            && let Err(error) = del::release(&self.release, &self.attachment.into())
        {
            errors.push(error.to_string());
        }
        if let Some(delegate) = self.delegate
            && let Err(error) = delegate.call(Verb::Del)
        {
            errors.push(error.to_string());
        }
        errors
    }
}

/// The inputs for an interface.
struct Wiring<'a> {
    parameters: &'a Parameters,
    config: &'a Config,
    interface_config: &'a InterfaceConfig,
    mac: Mac,
    netns: &'a Path,
    ns: &'a NetNs,
    may_be_limited: bool,
}

impl Wiring<'_> {
    /// Creates and configures the veth pair. Sets `made` once there is something to undo. Returns
    /// the attachment and a note for the log.
    fn make(
        &self,
        host: &mut Netlink,
        pod: &mut Netlink,
        made: &mut bool,
    ) -> Result<(Wired, String), CniError> {
        let ifname = &self.parameters.attachment.ifname;
        if self.interface_config.addresses.is_empty() && !self.config.no_address {
            let msg = "the router returned no address";
            return Err(CniError::new(Code::Router, msg, "see its log"));
        }
        let mtu = self.mtu()?;
        let bridge = self.bridge(host)?;
        let host_name = self.parameters.attachment.host_veth();
        let request = VethRequest {
            host: &host_name,
            mtu,
            host_mac: None,
            master: Some(bridge.index),
            hairpin: self.config.hairpin,
            host_up: true,
            peer_name: ifname,
            peer_ns: Some(self.ns),
            peer_mac: Some(self.mac),
            alias: Some(&self.parameters.attachment.alias()),
        };
        let pair = host
            .add_veth(&request)
            .map_err(|error| CniError::kernel("cannot create the veth pair", &error))?;
        *made = true;
        // Later, a new qdisc would drop the pod's packets.
        if !self.may_be_limited {
            let mut added = Ok(());
            if self.interface_config.attachment.shortcut {
                added = host.add_clsact(pair.host);
            }
            added
                .and_then(|()| host.inherit_stamp(&bridge, pair.host))
                .ignore("the router tries again, and reports the error");
        }

        let missing = |what: &str| {
            let msg = format!("interface {what} disappeared after it was created");
            CniError::new(Code::Kernel, msg, "the container may have been stopped")
        };
        let in_pod = |doing: &'static str| {
            move |error| CniError::kernel(format!("cannot {doing} {ifname} in the pod"), &error)
        };
        let link = pod
            .link_by_index(pair.peer)
            .map_err(in_pod("read"))?
            .ok_or_else(|| missing(ifname))?;
        let has_ipv6 = self.interface_config.has_ipv6();
        match self.config.no_address {
            true => pod_settings::silence(self.ns, ifname),
            false => pod_settings::prepare(self.ns, ifname, has_ipv6)?,
        }
        for &address in &self.interface_config.addresses {
            pod.add_address(link.index, address)
                .map_err(in_pod("set an address of"))?;
        }
        pod.set_up(link.index).map_err(in_pod("bring up"))?;
        source_routes::add(pod, self.ns, link.index, self.interface_config)?;
        let mut routes = Vec::new();
        for route in &self.interface_config.routes {
            match pod.add_route(&self.kernel_route(route, link.index)) {
                Ok(()) => routes.push(route.clone()),
                // A pod with several networks keeps the default route of the first.
                Err(error) if error.is_exists() && !self.interface_config.routes_wanted => {}
                Err(error) => return Err(in_pod("add a route through")(error)),
            }
        }
        let host_link = wait_for_carrier(host, pair.host)?.ok_or_else(|| missing(&host_name))?;
        let remark = match pod_settings::announce(self.ns, pod, &link, has_ipv6) {
            Ok(()) => String::new(),
            // Other nodes also learn the pod's location from its first frame.
            Err(error) => format!(" (not announced: {error})"),
        };

        let interface = |name: &str, mac: Mac, sandbox: String| Interface {
            name: name.to_owned(),
            mac: Some(mac),
            mtu: Some(mtu.into()),
            sandbox,
        };
        let sandbox = self.netns.to_string_lossy().into_owned();
        let wired = Wired {
            host: interface(&host_name, host_link.mac, String::new()),
            pod: interface(ifname, link.mac, sandbox),
            addresses: self.interface_config.addresses.clone(),
            gateways: self.interface_config.gateways.clone(),
            routes,
            dns: self.interface_config.dns.clone(),
        };
        Ok((wired, remark))
    }

    /// The MTU from the configuration, which may not exceed that of the overlay.
    fn mtu(&self) -> Result<u16, CniError> {
        let largest = self.interface_config.attachment.mtu;
        let mtu = self.config.mtu.unwrap_or(largest);
        let has_ipv6 = self.interface_config.has_ipv6();
        let bad = |why: String| {
            Err(CniError::new(
                Code::InvalidConfig,
                format!("invalid mtu={mtu}"),
                why,
            ))
        };
        match mtu {
            _ if mtu > largest => bad(format!("the overlay's MTU is {largest}")),
            _ if has_ipv6 && mtu < IPV6_MIN_MTU => {
                bad(format!("IPv6 needs at least {IPV6_MIN_MTU}"))
            }
            mtu => Ok(mtu),
        }
    }

    /// The router's bridge.
    fn bridge(&self, host: &mut Netlink) -> Result<Link, CniError> {
        let name = &self.interface_config.attachment.bridge;
        if let Some(wanted) = self.config.bridge.as_ref().filter(|wanted| *wanted != name) {
            return Err(CniError::new(
                Code::InvalidConfig,
                format!("invalid bridge={wanted:?}"),
                format!("the router's bridge is {name:?}; remove the key"),
            ));
        }
        let found = host
            .link(name)
            .map_err(|error| CniError::kernel(format!("cannot read the bridge {name}"), &error))?;
        match found {
            Some(link) if link.kind == Some(LinkKind::Bridge) => Ok(link),
            Some(_) => Err(CniError::new(
                Code::Kernel,
                format!("{name} is not a bridge"),
                "remove or rename that interface and restart `weft run`",
            )),
            None => Err(CniError::new(
                Code::Kernel,
                format!("the bridge {name} does not exist"),
                "restart `weft run`, and make sure that it runs in the same network namespace as \
                kubelet",
            )),
        }
    }

    fn kernel_route(&self, route: &Route, index: u32) -> hostnet::Route {
        let on_link = |gw: IpAddr| {
            self.interface_config
                .addresses
                .iter()
                .any(|net| net.contains(&gw))
        };
        hostnet::Route {
            onlink: route.gw.is_some_and(|gw| !on_link(gw)),
            ..route.through(index)
        }
    }
}

/// Default routes through the node.
pub(crate) fn default_routes(gateways: &[IpAddr]) -> Vec<Route> {
    let everything = |gw: &IpAddr| match gw {
        IpAddr::V4(_) => IpNet::V4(ipnet::Ipv4Net::default()),
        IpAddr::V6(_) => IpNet::V6(ipnet::Ipv6Net::default()),
    };
    gateways
        .iter()
        .map(|gw| Route::via(everything(gw), Some(*gw)))
        .collect()
}

fn attach_request(
    parameters: &Parameters,
    config: &Config,
    netns: &Path,
    mac: Mac,
    delegated: Option<&Addresses>,
) -> AttachRequest {
    // With another IPAM plugin, subnet and address were meant for that one.
    let [address, second_address] = match delegated {
        Some(_) => [None; 2],
        None => requested(config, parameters),
    };
    AttachRequest {
        container_id: parameters.attachment.container_id.clone(),
        ifname: parameters.attachment.ifname.clone(),
        netns: Some(netns.to_string_lossy().into_owned()),
        network: Some(config.name.clone()),
        pod: parameters.args.pod.clone(),
        labels: config.labels.clone(),
        annotations: config.annotations.clone(),
        no_address: config.no_address,
        subnet: config.subnet,
        address,
        second_address,
        mac: Some(mac),
        addresses: delegated
            .map(|delegated| delegated.addresses.clone())
            .unwrap_or_default(),
        names: parameters.args.names.clone(),
        ports: parameters.args.ports.clone(),
    }
}

/// The exact addresses that the runtime asks for.
pub(crate) fn requested(config: &Config, parameters: &Parameters) -> [Option<IpAddr>; 2] {
    let addresses = match &config.addresses[..] {
        [] => &parameters.args.addresses,
        addresses => addresses,
    };
    [0, 1].map(|place| addresses.get(place).copied())
}

fn refuse_taken_name(pod: &mut Netlink, ifname: &str) -> Result<(), CniError> {
    let found = pod
        .link(ifname)
        .map_err(|error| CniError::kernel("cannot read the pod's interfaces", &error))?;
    match found {
        None => Ok(()),
        Some(_) => Err(CniError::new(
            Code::InvalidEnvironment,
            format!(
                "CNI_IFNAME={ifname:?} is taken: the pod already has an interface with this name"
            ),
            "call DEL before repeating ADD",
        )),
    }
}

/// Waits until the bridge forwards frames from the pod; announcements sent earlier are lost. This
/// takes less than a millisecond after both ends are up.
fn wait_for_carrier(host: &mut Netlink, index: u32) -> Result<Option<Link>, CniError> {
    let until = Instant::now() + LONGEST_CARRIER_WAIT;
    loop {
        let link = host
            .link_by_index(index)
            .map_err(|error| CniError::kernel("cannot read the host's interface", &error))?;
        match link {
            Some(link) if !link.running && Instant::now() < until => thread::sleep(CARRIER_PAUSE),
            link => return Ok(link),
        }
    }
}

/// The kernel handles link changes immediately or after a second (net/core/link_watch.c). That
/// would be too long to wait for an announcement.
const LONGEST_CARRIER_WAIT: Duration = Duration::from_millis(100);
const CARRIER_PAUSE: Duration = Duration::from_micros(200);

fn list(addresses: &[IpNet]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
