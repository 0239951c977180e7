//! `weft join`: adds this host to a network, and checks that packets pass.

mod calls;
mod members;

use std::io::{self, IsTerminal as _, Read as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use control::{
    Client, ConnectRequest, ForgetRequest, MembersRequest, Network, PeerStatus, Status,
    TargetState, TargetStatus, TestCheck, TestRequest, first_few,
};
use mesh::Invitation;
use wire::{PeerName, Trouble};
use zeroize::Zeroizing;

use super::print_error;
use super::router::DEADLINE;
use super::setup::change::{self, Change, Progress};
use super::setup::token::{self, Access, Secrets, Token};
use super::setup::{Setup, firewall_commands};
use super::test::{failures, millis};
use crate::settings::{Endpoint, Settings};
use crate::shared::random;
use crate::state::named_file;
use calls::Calls;
use members::{Outdated, Visit};

/// Largest token file in bytes.
const MAX_FILE: usize = 16 << 10;
/// Time limit for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the router's first answer.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `weft join`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Any host of the network. If it cannot be dialled, run weft connect there with this host's
    /// address
    #[arg(value_name = "HOST[:PORT]")]
    address: String,

    /// The token from weft init or weft token; - reads it from standard input
    #[arg(required_unless_present = "token_file")]
    token: Option<String>,

    /// Read the token from this file, which keeps it out of the process list and shell history
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,

    /// This host's name in the network [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<PeerName>,

    /// This host is often off, like a laptop: other hosts neither wait for it nor report that
    #[arg(long)]
    roaming: bool,

    /// Fail unless the token is for this network
    #[arg(long, value_name = "NAME")]
    network: Option<Network>,

    /// How long to wait for the other host, and then for packets to pass
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = super::status::time)]
    timeout: Duration,
}

impl Args {
    fn token(&self) -> anyhow::Result<Token> {
        let file = self
            .token_file
            .as_deref()
            .filter(|file| file.as_os_str() != "-");
        let text = match (self.token.as_deref(), file) {
            (_, Some(file)) => named_file::read(file, MAX_FILE)
                .with_context(|| format!("cannot read --token-file {}", file.display()))?,
            (Some("-") | None, None) => standard_input().context("cannot read the token")?,
            (Some(text), None) => text.to_owned().into(),
        };
        Token::parse(&text)
    }
}

fn standard_input() -> io::Result<Zeroizing<String>> {
    if io::stdin().is_terminal() {
        print_error("paste the token, and press Enter");
        // The shell would get the rest of a wrapped token.
        let mut text = Zeroizing::<String>::default();
        while io::stdin().read_line(&mut text)? > 1 && Token::parse(&text).is_err() {
            print_error("not a whole token yet: paste the rest, or press Enter");
        }
        return Ok(text);
    }
    let mut bytes = Zeroizing::default();
    io::stdin().take(MAX_FILE as u64).read_to_end(&mut bytes)?;
    named_file::decode(&bytes)
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    // A resolver must not get the token as a host name.
    ensure!(
        token::hidden(&args.address) == args.address,
        "the address comes before the token: weft join HOST TOKEN"
    );
    let token = args.token()?;
    let network = &token.settings.network;
    if let Some(named) = args.network.as_ref().filter(|named| *named != network) {
        bail!("invalid --network {named}: the token is for the network {network}: omit --network");
    }
    let target = Endpoint::parse(&args.address, token.settings.control_port)
        .with_context(|| format!("invalid address {:?}", args.address))?;

    let mut setup = Setup::read(network, args.name.as_ref())?;
    let untouched = |error: anyhow::Error| anyhow!("{error:#}\nThis host is as it was.");
    let mut contact = Contact {
        target: &target,
        timeout: args.timeout,
        has_called: false,
    };
    let secrets = match &token.access {
        Access::Lasting(secrets) => secrets.clone(),
        Access::Expiring(sealed) => {
            let redeem = |visit: &Visit<'_>| visit.redeem(sealed);
            let redeemed = contact.ask(&setup, "an answer", redeem);
            redeemed
                .or_else(|error| own_secrets(&setup, error))
                .map_err(untouched)?
        }
    };
    refuse_freed_addresses(&setup).map_err(untouched)?;
    let is_renewal = setup.is_member() && renew(&target, &mut setup, &secrets)?;
    setup.use_password(&secrets.password)?;
    for shared in &token::SHARED {
        setup.adopt(shared, &token.settings, "the token")?;
    }
    if args.roaming {
        setup.draft.set("roaming", true);
    }
    let is_member = setup.is_member();
    let has_list = secrets.invitation.is_some();
    setup.has_list = (has_list || !is_member).then_some(has_list);
    // Without a peer at its first start, the router would start its own range.
    if !is_member && !setup.settings.peers.contains(&target) {
        let peers = setup.settings.peers.iter().chain([&target]);
        setup
            .draft
            .set("peer", peers.map(Endpoint::to_string).collect::<Vec<_>>());
    }
    setup.validate()?;
    ensure!(
        setup.settings.roaming || !args.roaming,
        "WEFT_ROAMING overrides --roaming: remove it from {}",
        crate::settings::environment_file(network).display()
    );
    if !is_member {
        let awaited = format!("a successful check of the name {}", setup.settings.name);
        let check = |visit: &Visit<'_>| match visit.census(&secrets)? {
            Ok(census) => visit.check_name(&census),
            Err(why) => Ok(Err(why)),
        };
        contact.ask(&setup, &awaited, check).map_err(untouched)?;
    }
    let is_connected = is_member && setup.running.as_ref().is_some_and(has_peer);
    let join = Join {
        setup: &setup,
        is_called: contact.has_called,
        target,
        // A connected member needs none, and that of a former admin would bring it back.
        invitation: secrets.invitation.filter(|_| !is_connected),
        is_renewal,
    };
    change::apply(&setup, |change| {
        let link = join.connect(change, args.timeout)?;
        Ok(format!(
            "{}. {link}",
            if is_connected {
                "Already joined"
            } else {
                "Joined"
            }
        ))
    })
}

/// A removal has freed this host's fixed addresses, so other hosts may use them by now (I1).
fn refuse_freed_addresses(setup: &Setup) -> anyhow::Result<()> {
    let running = setup.running.iter();
    let removed = running.filter(|status| status.has_condition(Trouble::NotMember));
    let used = removed.flat_map(|status| &status.pods);
    let used = used.flat_map(|pod| &pod.addresses);
    let subnet = setup.settings.fixed_subnet();
    let fixed = Vec::from_iter(used.filter(|own| subnet.is_some_and(|all| all.contains(*own))));
    ensure!(
        fixed.is_empty(),
        "this host was removed, so another one may use {} now: stop the containers with these \
         addresses (weft ps), join, and start them again",
        first_few(fixed, 8)
    );
    Ok(())
}

/// A connected member may repeat its command after the token has ended.
fn own_secrets(setup: &Setup, error: anyhow::Error) -> anyhow::Result<Secrets> {
    match error.is::<Outdated>() && setup.running.as_ref().is_some_and(has_peer) {
        true => setup.secrets(),
        false => Err(error),
    }
}

/// Checks the token of a host that has been a member. If the token has a new password of the same
/// network, the host takes it, and this returns true.
fn renew(target: &Endpoint, setup: &mut Setup, secrets: &Secrets) -> anyhow::Result<bool> {
    let has_other = setup.has_other_password(&secrets.password);
    if !has_other && setup.running.as_ref().is_some_and(has_peer) {
        return Ok(false);
    }
    let settings = &setup.settings;
    let stream = match dial(target, settings) {
        Ok(stream) => stream,
        Err(why) if has_other => {
            print_error(format_args!("cannot check the token's network: {why}"));
            return Ok(false);
        }
        // Any member will do.
        Err(_) => return Ok(false),
    };
    let host = &target.host;
    let visit = Visit {
        stream,
        host,
        settings,
    };
    match visit.census(secrets) {
        Err(error) if error.is::<Outdated>() => Err(error),
        Ok(Ok(census)) if has_other && visit.is_own_network(&census) => {
            setup.replace_password(&secrets.password).map(|()| true)
        }
        // The steps that follow name the obstacle.
        _ => Ok(false),
    }
}

/// The member that is asked before anything changes here.
struct Contact<'a> {
    target: &'a Endpoint,
    timeout: Duration,
    /// Whether the last answer has come on a member's own call.
    has_called: bool,
}

impl Contact<'_> {
    /// Repeats `ask` until the target answers, or a member that calls.
    fn ask<T>(
        &mut self,
        setup: &Setup,
        awaited: &str,
        ask: impl Fn(&Visit<'_>) -> anyhow::Result<Progress<T>>,
    ) -> anyhow::Result<T> {
        let (started, mut has_told) = (Instant::now(), false);
        let (Endpoint { host, port }, settings) = (self.target, &setup.settings);
        let visit = |stream| Visit {
            stream,
            host,
            settings,
        };
        let (mut calls, mut last_call) = (None, String::new());
        loop {
            // A removed host may call too, so a refusal ends nothing.
            if let Some(Ok(stream)) = calls.as_ref().map(Calls::take) {
                match ask(&visit(stream)).unwrap_or_else(|error| Err(format!("{error:#}"))) {
                    Ok(answer) => {
                        self.has_called = true;
                        return Ok(answer);
                    }
                    Err(why) => last_call = format!("\nThe last host that has called: {why}"),
                }
            }
            let dialled = dial(self.target, settings).and_then(|stream| {
                let ends = [stream.local_addr(), stream.peer_addr()].map(|end| end.ok());
                let [own, other] = ends.map(|end| end.map(|end| end.ip()));
                let is_own_port = calls.is_some() && own == other && *port == settings.control_port;
                let myself = || format!("{host} is this host: run weft join on the other hosts");
                (!is_own_port).then_some(stream).ok_or_else(myself)
            });
            let (error, awaited) = match dialled {
                Ok(stream) => match ask(&visit(stream))? {
                    Ok(answer) => return Ok(answer),
                    Err(why) => (why, awaited.to_owned()),
                },
                Err(_) if nix::unistd::gethostname()?.eq_ignore_ascii_case(host) => bail!(
                    "{host} is this host's own name: use the other host's IP address, and --name if \
                     it has the same name"
                ),
                Err(why) => {
                    calls = calls.or_else(|| Calls::listen(settings).ok());
                    let stop = calls.as_ref().map_or(", stop weft here", |_| "");
                    let flag = settings.network.flag();
                    let why = format!(
                        "{why}\nIf {host} is behind NAT{stop}, run weft connect{flag} there with \
                         this host's address, and repeat this command.{last_call}"
                    );
                    (why, format!("TCP {port}"))
                }
            };
            ensure!(started.elapsed() < self.timeout, error);
            if !std::mem::replace(&mut has_told, true) {
                let timeout = humantime::format_duration(self.timeout);
                print_error(format_args!(
                    "waiting up to {timeout} for {awaited} on {host}"
                ));
            }
            sleep(Duration::from_millis(500));
        }
    }
}

fn dial(target: &Endpoint, settings: &Settings) -> Progress<TcpStream> {
    let (host, mut why) = (target.host.as_str(), String::new());
    let addresses = (host, target.port)
        .to_socket_addrs()
        .map_err(|error| format!("cannot resolve {host}: {error}: use the host's IP address"))?;
    for address in addresses {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => why = error.kind().to_string(),
        }
    }
    Err(closed_port(target, settings, &why))
}

fn closed_port(Endpoint { host, port }: &Endpoint, settings: &Settings, why: &str) -> String {
    format!(
        "cannot connect to TCP {port} on {host}: {why}. Check that weft runs there, and that no \
         firewall on the way blocks the port. To open it on {host}, run one of:\n{}",
        firewall_commands(settings, *port)
    )
}

fn wrong_token(host: &str, settings: &Settings) -> String {
    let flag = settings.network.flag();
    format!("wrong token for {host}: run weft token{flag} there")
}

fn has_peer(status: &Status) -> bool {
    status.peers.iter().any(|peer| peer.control_hops.is_some())
}

struct Join<'a> {
    setup: &'a Setup,
    target: Endpoint,
    /// Whether the target cannot be dialled, and a member has called instead.
    is_called: bool,
    invitation: Option<Invitation>,
    /// Whether the router has yet to read a new password.
    is_renewal: bool,
}

impl Join<'_> {
    /// Describes the link once packets pass. A new target stays only if a peer is found there.
    fn connect(&self, change: &mut Change<'_>, timeout: Duration) -> anyhow::Result<String> {
        let (client, targets) = (self.setup.client().patient(), vec![self.target.to_string()]);
        let before = change.wait(START_TIMEOUT, |status| Ok(Ok(status.clone())))?;
        if let Some(invitation) = self.invitation.as_ref().map(Invitation::to_bytes) {
            client.change_members(&MembersRequest::Join { invitation })?;
        }
        let is_new = self.target(&before).is_none();
        if is_new {
            let (targets, replace) = (targets.clone(), false);
            client.connect_peers(&ConnectRequest { targets, replace })?;
        }
        let link = change.wait(timeout, |status| self.progress(status));
        let is_found = |status| {
            self.target(&status)
                .is_some_and(|target| target.id.is_some())
        };
        let undone = if link.is_err() && before.node.left {
            client.leave().map(drop)
        } else if self.is_called && link.is_ok() {
            client.forget_peers(&ForgetRequest { targets }).map(drop)
        } else if is_new && !(link.is_ok() && client.status().is_ok_and(is_found)) {
            if link.is_ok() {
                print_error(format_args!(
                    "{} is not added as a target, because no other member has answered there",
                    self.target
                ));
            }
            client.forget_peers(&ForgetRequest { targets }).map(drop)
        } else {
            Ok(())
        };
        link.and_then(|link| Ok(undone.map(|()| link)?))
    }

    fn target<'a>(&self, status: &'a Status) -> Option<&'a TargetStatus> {
        let text = self
            .target
            .to_string()
            .parse::<mesh::Target>()
            .ok()?
            .to_string();
        status.targets.iter().find(|target| target.target == text)
    }

    /// Fails if waiting cannot help.
    fn progress(&self, status: &Status) -> anyhow::Result<Progress<String>> {
        let (host, settings) = (&self.target.host, &self.setup.settings);
        let condition = |kind: Trouble| {
            let mut conditions = status.conditions.iter();
            conditions
                .find(|one| one.name == kind.name())
                .map(|one| &one.message)
        };
        if let Some(message) = condition(Trouble::NameInUse) {
            bail!("{message}");
        }
        let target = self.target(status);
        // Any member will do if the target is down. Otherwise the target is preferred.
        let peers = status
            .peers
            .iter()
            .filter(|peer| peer.control_hops.is_some());
        let id = target.and_then(|target| target.id);
        let Some(peer) = peers.max_by_key(|peer| (peer.id == id, peer.state.is_open())) else {
            let why = target
                .and_then(|target| target.reason.as_deref())
                .unwrap_or("no answer");
            let why = why.trim_start_matches(&format!("{}: ", self.target));
            ensure!(
                target.is_none_or(|target| target.state != TargetState::Myself),
                "{host} is this host: run weft join on the other hosts"
            );
            let wrong = format!("{} ({why})", wrong_token(host, settings));
            let is_refused = condition(Trouble::PasswordRefused).is_some();
            ensure!(!is_refused || self.is_renewal, wrong);
            let refusals = [
                Trouble::NotMember,
                Trouble::NotAllowed,
                Trouble::OtherNetwork,
                Trouble::OtherVersion,
            ];
            return Ok(Err(match refusals.into_iter().find_map(condition) {
                Some(message) => message.clone(),
                None if condition(Trouble::OtherPassword).is_some() => wrong,
                None => closed_port(&self.target, settings, why),
            }));
        };
        if !peer.state.is_open() {
            return Ok(Err(format!(
                "{} answers on TCP, but not on UDP {}. Open the port in any firewall on the way. \
                 On both hosts, run one of:\n{}",
                peer.name,
                settings.sleeve_port,
                firewall_commands(settings, self.target.port)
            )));
        }
        if !status.not_ready.is_empty() {
            return Ok(Err(status.not_ready.join("; ")));
        }
        self.test(status, peer)
    }

    /// Sends containers' packets in both directions, as `weft test` does.
    fn test(&self, status: &Status, peer: &PeerStatus) -> anyhow::Result<Progress<String>> {
        let client = Client::new(
            &self.setup.settings.socket,
            TestRequest::TIME_LIMIT + DEADLINE,
        );
        let nodes = vec![status.node.name.clone(), peer.name.parse()?];
        let mut report = match client.test(&TestRequest { nodes }) {
            Ok(report) => report,
            Err(error) => return Ok(Err(error.to_string())),
        };
        // A host's firewall may keep containers from the host itself.
        report
            .results
            .retain(|result| result.check != TestCheck::Host);
        let mut failures = failures(&report);
        if failures.is_empty() {
            return Ok(Ok(describe(status, peer)));
        }
        // A node takes part in one test at a time, and several hosts may be joining.
        sleep(Duration::from_millis(random::number()? % 500));
        for firewall in self.setup.firewalls() {
            failures.push(format!(
                "for the firewall {}, run: {}",
                firewall.by, firewall.command
            ));
        }
        Ok(Err(format!(
            "containers' packets do not pass. weft doctor on {} checks its firewall.\n  {}",
            peer.name,
            failures.join("\n  ")
        )))
    }
}

fn describe(status: &Status, peer: &PeerStatus) -> String {
    let is_encrypted = status.overlay.encrypted && peer.plain.is_none();
    let protection = if is_encrypted {
        "encrypted"
    } else {
        "not encrypted"
    };
    let path = peer
        .via
        .as_ref()
        .map_or_else(|| "direct".to_owned(), |via| format!("via {via}"));
    let rtt = peer
        .rtt_us
        .map(|rtt| format!(", {} ms", millis(rtt)))
        .unwrap_or_default();
    format!(
        "{}: {protection}, {path}{rtt}, MTU {}",
        peer.name, status.overlay.mtu
    )
}
