//! Rules of iptables with the shape of a Kubernetes node's: the same hooks, and the same matches in
//! the same order. The programs that write the real ones do not run.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;

use hostnet::sysctl;

use super::kernel::VXLAN_PORT;
use super::peer::not_installed;
use super::{Overlay, Setup, Testbed};

const SERVICES: usize = 100;
/// Felix finds one of 30 pods in two steps, by prefixes of the interface's name. These are the
/// numbers of rules in each step.
const DISPATCH_WIDTHS: [usize; 2] = [14, 2];
const POD_RANGE: &str = "10.32.0.0/12";
const NEW: &str = "-m conntrack --ctstate NEW";
const ESTABLISHED: &str = "-m conntrack --ctstate RELATED,ESTABLISHED";
const INVALID: &str = "-m conntrack --ctstate INVALID";
const MASQUERADE: &str = "-j MASQUERADE --random-fully";
/// The mark with which kube-proxy asks for source NAT.
const SNAT_MARK: &str = "0x4000";
const CALICO_SETS: &str = "create pools hash:net\nadd pools 10.32.0.0/12
create nodes hash:net\nadd nodes 10.98.0.1\nadd nodes 10.98.0.2
create web hash:net\nadd web 10.32.1.2\nadd web 10.32.2.2\nadd web 10.32.3.2\n";

impl Setup {
    const fn is_calico(&self) -> bool {
        matches!(self.overlay, Overlay::Routed | Overlay::CalicoVxlan)
    }

    fn has_rules(&self) -> bool {
        let is_flannel = self.overlay == Overlay::RoutedVxlan;
        is_flannel || self.is_calico() || self.services && self.overlay.is_weft()
    }

    /// Why the rules cannot be loaded; `None` if they can.
    pub(super) fn no_rules(&self) -> Option<String> {
        let iptables = not_installed("iptables-restore", "apt-get install iptables");
        let ipset = not_installed("ipset", "apt-get install ipset");
        (iptables.filter(|_| self.has_rules())).or(ipset.filter(|_| self.is_calico()))
    }
}

impl Testbed {
    /// Loads the rules that the setup needs on both nodes.
    pub(super) fn load_rules(&self) -> anyhow::Result<()> {
        if !self.setup.has_rules() {
            return Ok(());
        }
        for (index, side) in self.sides.iter().enumerate() {
            let mut rules = kube_proxy();
            if self.setup.is_calico() {
                fs::write(self.directory.path().join("sets"), CALICO_SETS)?;
                self.call(index, "ipset", &["restore", "-file", "sets"])?;
                rules += &calico(self.setup.overlay == Overlay::CalicoVxlan);
            } else if self.setup.overlay == Overlay::RoutedVxlan {
                rules += &flannel(side.number);
            }
            fs::write(self.directory.path().join("rules"), rules)?;
            self.call(index, "iptables-restore", &["--noflush", "rules"])?;
            // All namespaces share one conntrack table, which short connections would fill.
            for timeout in ["tcp_timeout_time_wait", "udp_timeout"] {
                let setting = format!("net/netfilter/nf_conntrack_{timeout}");
                side.node.run(|| sysctl::write(&setting, "2"))??;
            }
        }
        Ok(())
    }
}

/// Input for `iptables-restore`. Declares the chains, whose names are in lower case. Each rule gets
/// a comment like most real ones, because the kernel runs it as a match.
fn table(name: &str, rules: &str) -> String {
    let (mut chains, mut text) = (BTreeSet::new(), String::new());
    for rule in rules.lines().filter(|rule| !rule.trim().is_empty()) {
        let words: Vec<_> = rule.split_whitespace().collect();
        let named = words
            .windows(2)
            .filter(|two| matches!(two[0], "-A" | "-j" | "-g"));
        let own = named.filter(|two| two[1].starts_with(char::is_lowercase));
        chains.extend(own.map(|two| format!(":{} - [0:0]\n", two[1])));
        let (chain, rest) = (words[..2].join(" "), words[2..].join(" "));
        let _ = writeln!(text, "{chain} -m comment --comment bench {rest}");
    }
    format!("*{name}\n{}{text}COMMIT\n", String::from_iter(chains))
}

/// kube-proxy in the mode iptables, and the kubelet. No packet goes to a Service.
fn kube_proxy() -> String {
    let filter = format!(
        "-A INPUT {NEW} -j kube-balancers
        -A INPUT -j kube-health
        -A INPUT {NEW} -j kube-external
        -A INPUT -j kube-localnet
        -A FORWARD {NEW} -j kube-balancers
        -A FORWARD -j kube-forward
        -A FORWARD {NEW} -j kube-rejected
        -A FORWARD {NEW} -j kube-external
        -A OUTPUT {NEW} -j kube-balancers
        -A OUTPUT {NEW} -j kube-rejected
        -A OUTPUT -j kube-localnet
        -A kube-forward {INVALID} -j DROP
        -A kube-forward -m mark --mark {SNAT_MARK}/{SNAT_MARK} -j ACCEPT
        -A kube-forward {ESTABLISHED} -j ACCEPT
        -A kube-localnet ! -s 127.0.0.0/8 -d 127.0.0.0/8 \
            -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP"
    );
    let services = String::from_iter((1..=SERVICES).map(|n| {
        let service = format!("-d 10.96.0.{n} -p tcp --dport 80");
        format!(
            "-A kube-services {service} -j kube-service{n}
            -A kube-service{n} ! -s {POD_RANGE} {service} -j kube-mark
            -A kube-service{n} -j kube-endpoint{n}
            -A kube-endpoint{n} -s 10.32.9.{n} -j kube-mark
            -A kube-endpoint{n} -p tcp -j DNAT --to-destination 10.32.9.{n}:80\n"
        )
    }));
    let nat = format!(
        "-A PREROUTING -j kube-services
        -A OUTPUT -j kube-services
        -A POSTROUTING -j kube-snat
        {services}
        -A kube-services -m addrtype --dst-type LOCAL -j kube-nodeports
        -A kube-mark -j MARK --or-mark {SNAT_MARK}
        -A kube-snat -m mark ! --mark {SNAT_MARK}/{SNAT_MARK} -j RETURN
        -A kube-snat -j MARK --xor-mark {SNAT_MARK}
        -A kube-snat {MASQUERADE}"
    );
    table("filter", &filter) + &table("nat", &nat)
}

/// flannel with `--ip-masq`.
fn flannel(node: u8) -> String {
    let subnet = format!("10.32.{node}.0/24");
    let filter = format!(
        "-A FORWARD -j flannel-forward
        -A flannel-forward -s {POD_RANGE} -j ACCEPT
        -A flannel-forward -d {POD_RANGE} -j ACCEPT"
    );
    let nat = format!(
        "-A POSTROUTING -j flannel-snat
        -A flannel-snat -m mark --mark {SNAT_MARK}/{SNAT_MARK} -j RETURN
        -A flannel-snat -s {subnet} -d {POD_RANGE} -j RETURN
        -A flannel-snat -s {POD_RANGE} -d {subnet} -j RETURN
        -A flannel-snat ! -s {POD_RANGE} -d {subnet} -j RETURN
        -A flannel-snat -s {POD_RANGE} ! -d 224.0.0.0/4 {MASQUERADE}
        -A flannel-snat ! -s {POD_RANGE} -d {POD_RANGE} {MASQUERADE}"
    );
    table("filter", &filter) + &table("nat", &nat)
}

/// Calico's Felix with iptables and no host endpoints. One ingress policy admits the set `web`.
fn calico(has_vxlan: bool) -> String {
    // The marks mean: 0x10000 allowed, 0x20000 passed to the next tier, 0x40000 from a pod.
    const ALLOW: &str = "-j MARK --or-mark 0x10000";
    const ALLOWED: &str = "-m mark --mark 0x10000/0x10000";
    const FROM_POD: &str = "-m mark --mark 0x40000/0x40000";
    const CLEAR: &str = "-j MARK --set-xmark 0/0xf0000";
    let vxlan = format!("-p udp -m multiport --dports {VXLAN_PORT}");
    let raw = format!(
        "-I PREROUTING -j felix-pre
        -I OUTPUT -j felix-out
        -A felix-pre {CLEAR}
        -A felix-pre -p udp --dport {VXLAN_PORT} -j NOTRACK #vxlan
        -A felix-pre -i pod+ -j MARK --or-mark 0x40000
        -A felix-pre {FROM_POD} -j felix-rpf-skip
        -A felix-pre {FROM_POD} -m rpfilter --validmark --invert -j DROP
        -A felix-pre -m mark --mark 0/0x40000 -j felix-host
        -A felix-pre {ALLOWED} -j ACCEPT
        -A felix-out {CLEAR}
        -A felix-out -p udp --dport {VXLAN_PORT} -j NOTRACK #vxlan
        -A felix-out -j felix-host
        -A felix-out {ALLOWED} -j ACCEPT"
    );
    let mangle = format!(
        "-I PREROUTING -j felix-pre
        -I POSTROUTING -j felix-post
        -A felix-pre {ESTABLISHED} -j ACCEPT
        -A felix-pre {ALLOWED} -j ACCEPT
        -A felix-pre -j felix-host
        -A felix-pre {ALLOWED} -j ACCEPT
        -A felix-post {ALLOWED} -j RETURN
        -A felix-post {CLEAR}
        -A felix-post -m conntrack --ctstate DNAT -j felix-host
        -A felix-post {ALLOWED} -j RETURN"
    );
    let nat = format!(
        "-I PREROUTING -j felix-pre
        -I OUTPUT -j felix-out
        -I POSTROUTING -j felix-post
        -A felix-pre -j felix-floating
        -A felix-out -j felix-floating
        -A felix-post -j felix-floating
        -A felix-post -j felix-snat
        -A felix-snat -m set --match-set pools src -m set ! --match-set pools dst {MASQUERADE}"
    );
    let mut filter = format!(
        "-I INPUT -j felix-in
        -I OUTPUT -j felix-out
        -I FORWARD -j felix-forward
        -A FORWARD {ALLOWED} -j ACCEPT
        -A FORWARD {ALLOW}
        -A felix-in {vxlan} -m set --match-set nodes src \
            -m addrtype --dst-type LOCAL -j ACCEPT #vxlan
        -A felix-in {vxlan} -j DROP #vxlan
        -A felix-in -i pod+ -g felix-from0
        -A felix-in {ALLOWED} -j ACCEPT
        -A felix-in {CLEAR}
        -A felix-in -j felix-host
        -A felix-in {ALLOWED} -j ACCEPT
        -A felix-out {ALLOWED} -j ACCEPT
        -A felix-out -o pod+ -j RETURN
        -A felix-out {vxlan} -m addrtype --src-type LOCAL \
            -m set --match-set nodes dst -j ACCEPT #vxlan
        -A felix-out {CLEAR}
        -A felix-out -m conntrack ! --ctstate DNAT -j felix-host
        -A felix-out {ALLOWED} -j ACCEPT
        -A felix-forward -j MARK --set-xmark 0/0xe0000
        -A felix-forward -m mark --mark 0/0x10000 -j felix-host
        -A felix-forward -i pod+ -j felix-from0
        -A felix-forward -o pod+ -j felix-to0
        -A felix-forward -j felix-host
        -A felix-forward -j felix-blocked
        -A felix-from2 {ESTABLISHED} -j ACCEPT
        -A felix-from2 {INVALID} -j DROP
        -A felix-from2 -j MARK --set-xmark 0/0x10000
        -A felix-from2 {vxlan} -j DROP
        -A felix-from2 -p 4 -j DROP
        -A felix-from2 -j felix-profile
        -A felix-from2 {ALLOWED} -j RETURN
        -A felix-from2 -j DROP
        -A felix-profile {ALLOW}
        -A felix-profile {ALLOWED} -j RETURN
        -A felix-to2 {ESTABLISHED} -j ACCEPT
        -A felix-to2 {INVALID} -j DROP
        -A felix-to2 -j MARK --set-xmark 0/0x10000
        -A felix-to2 -j MARK --set-xmark 0/0x20000
        -A felix-to2 -m mark --mark 0/0x20000 -j felix-policy
        -A felix-to2 {ALLOWED} -j RETURN
        -A felix-to2 -j DROP
        -A felix-policy -m set --match-set web src {ALLOW}
        -A felix-policy {ALLOWED} -j RETURN\n"
    );
    // Steps 0 and 1 lead to the pod's chains above. The measured pods are in the middle of each.
    for (chain, flag) in [("felix-from", "-i"), ("felix-to", "-o")] {
        for (step, width) in DISPATCH_WIDTHS.into_iter().enumerate() {
            for n in 1..=width {
                let name = if n == width / 2 { "pod" } else { "other" };
                let _ = writeln!(
                    filter,
                    "-A {chain}{step} {flag} {name}+ -g {chain}{}",
                    step + 1
                );
            }
            let _ = writeln!(filter, "-A {chain}{step} -j DROP");
        }
    }
    let tables = [
        ("raw", raw),
        ("mangle", mangle),
        ("nat", nat),
        ("filter", filter),
    ];
    let text = tables.map(|(name, rules)| table(name, &rules)).concat();
    let lines = text.split_inclusive('\n');
    let wanted = lines.filter(|line| has_vxlan || !line.contains("#vxlan"));
    String::from_iter(wanted).replace(" #vxlan", "")
}
