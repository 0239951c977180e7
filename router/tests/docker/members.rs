//! A public server, a home server and a laptop, each of the last two behind its own NAT. The tests
//! type the commands of docs/home-server.md and docs/members.md.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use crate::forbidden::Forbidden;
use crate::hosts::{Host, Lan, PATIENCE};
use crate::{check_during, pages, quick_start};

const PAGES: [&str; 2] = [
    include_str!("../../../docs/home-server.md"),
    include_str!("../../../docs/members.md"),
];
const IS_GOOD: &str = "weft status --check; weft test";

/// The internet, the home's LAN and the laptop's.
fn lans() -> [Lan; 3] {
    let internet = Lan::new();
    let [home, cafe] = [2, 3].map(|number| internet.behind_nat(number));
    [internet, home, cafe]
}

/// A host on which weft was just installed.
fn installed<'a>(lans: &'a [Lan; 3], name: &str) -> Host<'a> {
    let index = Hosts::NAMES.iter().position(|one| *one == name).unwrap();
    let host = Host::new(&lans[index], index + 1, name, "docker");
    quick_start::install(&host);
    host.add_official_images("docker");
    host
}

/// The commands below a heading, each with its host.
fn commands(heading: &str) -> Vec<(&'static str, &'static str)> {
    let mut sections = PAGES.iter().flat_map(|page| page.split("\n## "));
    let section = sections.find(|section| section.lines().next() == Some(heading));
    let blocks = pages::blocks(section.expect(heading));
    blocks.flat_map(|(_, text)| pages::commands(text)).collect()
}

struct Hosts<'a> {
    vps: Host<'a>,
    home: Host<'a>,
    laptop: Host<'a>,
}

impl<'a> Hosts<'a> {
    const NAMES: [&'static str; 3] = ["vps", "home", "laptop"];

    fn new(lans: &'a [Lan; 3]) -> Self {
        let [vps, home, laptop] = thread::scope(|scope| {
            let hosts = Self::NAMES.map(|name| scope.spawn(move || installed(lans, name)));
            hosts.map(|host| host.join().unwrap())
        });
        vps.run("systemctl enable ufw; ufw --force enable");
        Self { vps, home, laptop }
    }

    fn all(&self) -> [&Host<'a>; 3] {
        [&self.vps, &self.home, &self.laptop]
    }

    /// Types a section, and returns the last token that it has printed.
    fn follow(&self, heading: &str) -> String {
        self.enter(&commands(heading))
    }

    fn enter(&self, commands: &[(&str, &str)]) -> String {
        assert!(!commands.is_empty());
        let mut token = String::new();
        for (name, command) in commands {
            let host = self.all()[Self::NAMES.iter().position(|one| one == name).unwrap()];
            let command = command.replace("TOKEN", &token);
            let said = match command.contains(" --rm ") {
                // Nobody types as fast as this test.
                true => host.until(&command),
                false => host.run(&command),
            };
            assert!(!said.contains("kubectl"), "{said}");
            if command.starts_with("weft token") {
                token = said;
            } else if let Some(printed) = pages::printed_token(&said) {
                printed.clone_into(&mut token);
            }
        }
        token
    }

    /// Asserts that no datagram from a container of `home` to one of `vps` is lost during an event.
    fn under_traffic(&mut self, event: impl FnOnce(&mut Self)) {
        let [from, to] = [(&self.home, "sender"), (&self.vps, "receiver")].map(|(host, name)| {
            host.run(&format!("docker run -d --network weft --name {name} box"));
            let address = (host.address(name), 7000);
            let socket = host.netns(name).run(|| UdpSocket::bind(address));
            socket.unwrap().unwrap()
        });
        self.home
            .until("docker exec sender ping -c 1 -W 1 receiver");
        from.connect(to.local_addr().unwrap()).unwrap();
        to.set_read_timeout(Some(PATIENCE)).unwrap();
        let sent = AtomicU32::new(0);
        let receiver = thread::spawn(move || {
            let mut number = [0; 4];
            // An empty datagram is the last.
            let next = || (to.recv(&mut number).ok()? > 0).then(|| u32::from_be_bytes(number));
            std::iter::from_fn(next).collect::<BTreeSet<_>>()
        });
        let send = |()| {
            let number = sent.fetch_add(1, Relaxed);
            from.send(&number.to_be_bytes()).unwrap();
        };
        check_during(|| event(self), [()], send);
        from.send(&[]).unwrap();
        let (received, sent) = (receiver.join().unwrap(), sent.into_inner());
        let lost = Vec::from_iter((0..sent).filter(|number| !received.contains(number)));
        assert!(sent > 0 && lost.is_empty(), "of {sent}, lost: {lost:?}");
    }
}

/// Waits until the router has dialled and was refused.
fn await_refusal(host: &Host<'_>) {
    host.until("weft status | grep -E 'removed|not a member'");
    host.run("weft status peers >peers; not grep connected peers");
}

#[test]
fn every_section_is_typed() {
    let headings = PAGES.iter().flat_map(|page| page.lines());
    for heading in headings.filter_map(|line| line.strip_prefix("## ")) {
        let is_typed = include_str!("members.rs").contains(&format!("({heading:?})"));
        assert!(is_typed, "{heading}");
    }
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn removed_laptop_stays_out_and_the_others_lose_no_packet() {
    let lans = lans();
    let mut hosts = Hosts::new(&lans);
    hosts.home.run(
        "for verb in status 'status --all' 'status --wait=1s' ps test flows doctor ui 'connect vps'; do
          not weft $verb >said 2>&1; grep 'weft init' said; not grep kubectl said
        done",
    );
    let first_token = hosts.follow("Connect them");
    hosts
        .vps
        .until("weft status --wait; ss -lnt | grep '%weft:6782'");
    hosts
        .vps
        .run("ss -lnt | grep :6782 >ports; not grep -v -e %lo: -e %weft: ports");
    hosts
        .home
        .run("script -qec 'weft ps' /dev/null | grep '^wiki  *10\\.'");
    hosts.under_traffic(|hosts| {
        let token = hosts.follow("Add a host");
        for host in hosts.all() {
            host.until(&format!("{IS_GOOD}; weft status | grep '2 of 2 up'"));
            host.run("weft status links >links; not grep -w down links");
        }
        let wiki = hosts.home.address("wiki");
        let pings = format!("docker run -d --restart always --network weft box ping {wiki}");
        hosts.laptop.run(&pings);

        hosts.laptop.halt();
        for host in [&hosts.vps, &hosts.home] {
            host.until("weft status | grep 'laptop roaming and off'");
            host.until(IS_GOOD);
        }
        hosts.laptop.boot();
        hosts.laptop.until(&format!(
            "docker run --rm --network weft box ping -c 1 -W 1 {wiki}"
        ));

        hosts
            .home
            .run("not weft remove laptop 2>said; grep vps said");
        let mail = "docker run -d --restart always --network weft --ip 10.32.0.50 box";
        hosts.laptop.run(mail);
        hosts.laptop.until("weft ps | grep 10.32.0.50");
        hosts.follow("Remove a host");
        let leaks = Forbidden::matching(&hosts.home.netns("wiki"), ["icmp type echo-request"]);
        hosts.laptop.boot();
        await_refusal(&hosts.laptop);
        // Its fixed address is free for others now.
        let (laptop, current) = (&hosts.laptop, hosts.home.run("weft token"));
        laptop.until("weft status | grep not_member && weft ps | grep 10.32.0.50");
        laptop.run(&format!(
            "not weft join vps.example.com {current} 2>said; grep 'may use 10.32.0.50' said"
        ));
        // A thief has the password and the tokens, and makes a new identity.
        laptop.run(
            "docker rm -f $(docker ps -q); weft uninstall --force
            echo 'name = \"thief\"' >>/etc/weft/weft.toml",
        );
        for token in [&token, &first_token] {
            laptop.run(&format!(
                "not weft join vps.example.com {token} --timeout 5s"
            ));
        }
        laptop.run("systemctl start weft");
        await_refusal(laptop);
        laptop.run("weft uninstall --force; sed -i /thief/d /etc/weft/weft.toml");
        leaks.assert_none();

        let leaked = hosts.home.run("weft token");
        hosts.follow("If a token has leaked");
        let expired = hosts.vps.run("weft token --ttl 1s");
        thread::sleep(Duration::from_secs(2));
        for token in [leaked, expired] {
            laptop.run(&format!(
                "not weft join vps.example.com {token} --timeout 5s"
            ));
        }
        for host in [&hosts.vps, &hosts.home] {
            host.run("weft status peers >peers; not grep -e laptop -e thief peers");
            host.until(IS_GOOD);
        }

        let script = commands("Use Ansible or cloud-init");
        let (join, before) = script.split_last().unwrap();
        hosts.enter(before);
        laptop.run(&format!("echo {} >token", hosts.vps.run("cat token")));
        hosts.enter(&[*join, *join]);
        laptop.until("docker run --rm --network weft alpine wget -qO- wiki");
    });
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn network_outlives_a_reinstall_a_new_address_and_its_admin() {
    let lans = lans();
    let mut hosts = Hosts::new(&lans);
    hosts.follow("Connect them");
    hosts.follow("Add a host");
    let finds_wiki = "docker run --rm --network weft alpine timeout 5 wget -qO- wiki";
    hosts.follow("Move a service");
    hosts.laptop.until(finds_wiki);

    let reinstall = commands("Back up and reinstall");
    hosts.enter(&reinstall[..1]);
    let backup = hosts.home.run("base64 weft-backup.tar.gz");
    hosts.home.halt();
    hosts.home = installed(&lans, "home");
    hosts
        .home
        .run(&format!("echo '{backup}' | base64 -d >weft-backup.tar.gz"));
    hosts.enter(&reinstall[1..]);
    hosts.home.until(finds_wiki);

    hosts
        .laptop
        .until("weft status routes | grep '^home .*sleeve by vps'");
    assert!(lans[1].can(
        "nft add rule ip nat ports iifname wan meta l4proto '{ tcp, udp }' th dport 6783 dnat to 192.168.2.2"
    ));
    hosts.follow("Reach home directly");
    hosts
        .laptop
        .until("weft status routes | grep '^home  *sleeve  *1 '");

    hosts
        .home
        .run("docker run -d --restart always --network weft --name db box");
    let db = hosts.home.address("db");
    hosts.vps.run(
        "ip address flush eth0; ip address add 192.0.2.11/24 dev eth0
        ip route add default via 192.0.2.254",
    );
    hosts.follow("Change an address or a name");
    hosts
        .home
        .run("echo nas >/etc/hostname; hostname nas; systemctl restart weft");
    hosts
        .home
        .until("weft status targets | grep '^192.0.2.11.* found  *vps'");
    for host in hosts.all() {
        host.until(&format!("{finds_wiki}; {IS_GOOD}"));
    }
    assert_eq!(hosts.home.address("db"), db);

    hosts.vps.halt();
    hosts.follow("Replace a lost admin");
    let finds_db = "docker run --rm --network weft alpine timeout 5 wget -qO- db";
    for host in [&hosts.home, &hosts.laptop] {
        assert_eq!(host.run("weft admin"), "home");
        host.until(&format!("{finds_db}; {IS_GOOD}"));
    }
    hosts.vps.boot();
    hosts
        .vps
        .run("weft status --wait=10s || :; weft connect home.example.com");
    await_refusal(&hosts.vps);
    hosts
        .vps
        .run(&format!("weft remove laptop || :; not {finds_db}"));
    hosts.laptop.until(&format!("{finds_db}; {IS_GOOD}"));
}

/// Only `web` may reach the wiki.
const POLICY: &str = "mkdir /etc/weft/policies; cat >/etc/weft/policies/wiki.yaml <<END
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: wiki}
spec:
  podSelector: {matchLabels: {app: wiki}}
  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]
END";

impl<'a> Hosts<'a> {
    /// Runs the wiki on this host, and checks the policy from each one.
    fn check_policy_with_wiki_on(&self, host: &Host<'_>) {
        host.until("weft status --wait");
        host.run("docker run -d --network weft --name closed -l app=wiki nginx");
        // As the container's first process, wget would ignore the timeout's signal.
        let get = "--rm --network weft alpine sh -c 'timeout 3 wget -qO- closed && :'";
        for client in self.all() {
            client.until(&format!("docker run -l app=web {get}"));
            client.run(&format!("not docker run {get}"));
            client.until(IS_GOOD);
        }
        host.run("docker rm -f closed");
    }

    /// Replaces a host by a new machine that has only the backup.
    fn lose(&mut self, lans: &'a [Lan; 3], name: &str) {
        let host = match name {
            "vps" => &mut self.vps,
            "home" => &mut self.home,
            _ => &mut self.laptop,
        };
        let backup = host.run(&format!("{}; base64 weft-backup.tar.gz", backup()));
        host.halt();
        *host = installed(lans, name);
        host.run(&format!("echo '{backup}' | base64 -d >weft-backup.tar.gz"));
    }
}

fn backup() -> &'static str {
    commands("Back up and reinstall")[0].1
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn each_host_is_lost_in_turn_and_the_policy_holds() {
    let lans = lans();
    let mut hosts = Hosts::new(&lans);
    hosts.follow("Connect them");
    hosts.vps.run(POLICY);
    hosts.follow("Add a host");
    hosts.check_policy_with_wiki_on(&hosts.laptop);

    hosts.lose(&lans, "laptop");
    hosts.follow("Remove a host");
    hosts.laptop.run("tar -xzf weft-backup.tar.gz -C /etc");
    hosts.enter(&commands("Add a host")[..2]);
    hosts.check_policy_with_wiki_on(&hosts.laptop);

    hosts.lose(&lans, "home");
    hosts.enter(&commands("Back up and reinstall")[1..]);
    hosts.check_policy_with_wiki_on(&hosts.home);

    hosts.lose(&lans, "vps");
    hosts.follow("Replace a lost admin");
    hosts.home.run("test -s /etc/weft/policies/wiki.yaml");
    hosts.vps.run("systemctl enable ufw; ufw --force enable");
    hosts.enter(&commands("Connect them")[..2]);
    hosts.follow("Reinstall the public server");
    hosts.check_policy_with_wiki_on(&hosts.vps);

    hosts.home.run("weft admin vps; rm /etc/weft/policies/*");
    hosts.laptop.halt();
    hosts.follow("Hand over to another admin");
    hosts.laptop.boot();
    hosts.laptop.until("test $(weft admin) = home");
    hosts.check_policy_with_wiki_on(&hosts.laptop);

    // A container reaches a published port of another host over the overlay.
    hosts
        .vps
        .run("docker run -d --network weft -p 8080:80 nginx");
    hosts.home.until("weft status egress | grep 192.0.2.1");
    hosts
        .home
        .until("docker run --rm --network weft alpine timeout 3 wget -qO- 192.0.2.1:8080");
}
