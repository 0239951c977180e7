//! `weft remove`: bars hosts from this host's networks, and frees their addresses.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;
use control::{
    Client, ClientError, ErrorCode, Member, Members, MembersRequest, Network, RemoveRequest,
    first_few,
};
use wire::{PeerName, Trouble};

use super::print_error;
use super::router::{DEADLINE, RouterArgs};
use crate::driver::members::keep_mark;
use crate::settings;
use crate::state::StateFile;

/// Time limit for running members to confirm. They need less than a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Most names in one message.
const MAX_NAMES: usize = 32;

/// Flags of `weft remove`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Names of the hosts, as in weft status. They may be running. They leave all of this host's
    /// networks, unless --network names an additional one
    #[arg(required = true, value_name = "NAME")]
    names: Vec<PeerName>,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (client, network) = (args.router.client(), args.router.implied_network());
    let others = match args.router.is_default() {
        true => additional_networks(),
        false => Vec::new(),
    };
    let others = others.into_iter().map(|network| {
        let client = Client::new(network.socket(), DEADLINE).patient();
        let members = client.members();
        (network, client, members)
    });
    let others = Vec::from_iter(others);

    // A name that no network has is a typo, which this request refuses before anything changes.
    let own = client.members();
    let mut names = args.names.clone();
    names.retain(|name| {
        let mut others = others.iter().flat_map(|(.., members)| members);
        own.iter().any(|own| own.has(name)) || !others.any(|members| members.has(name))
    });
    let mut failures = Vec::new();
    if !names.is_empty() {
        match remove(&client, &network, &names) {
            Err(error) if others.is_empty() || is_not_found(&error) => return Err(error),
            removed => failures.extend(removed.err().map(|error| (network, error))),
        }
    }
    for (network, client, members) in others {
        let removed = members.map_err(Into::into).and_then(|members| {
            let names = args.names.iter().filter(|name| members.has(name));
            match &Vec::from_iter(names.cloned())[..] {
                [] => close(&client, &network, &members, |text| println!("{text}")),
                names => remove(&client, &network, names),
            }
        });
        failures.extend(removed.err().map(|error| (network, error)));
    }
    let failures = failures
        .iter()
        .map(|(network, error)| format!("not removed from the network {network}: {error:#}"));
    let failures = Vec::from_iter(failures);
    ensure!(failures.is_empty(), failures.join("\n"));
    Ok(())
}

fn is_not_found(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ClientError::Api(error)) if error.code == ErrorCode::NotFound)
}

/// This host's additional networks, also those whose routers are stopped.
pub(super) fn additional_networks() -> Vec<Network> {
    let entries = fs::read_dir("/var/lib").into_iter().flatten().flatten();
    let stored = entries.filter(|entry| StateFile::Identity.path(&entry.path()).exists());
    let stored = stored.filter_map(|entry| {
        let name = entry.file_name();
        name.to_str()?.strip_prefix("weft@")?.parse().ok()
    });
    let running = Network::on_this_host().filter(|network| network.socket().exists());
    let mut networks = Vec::from_iter(running.chain(stored));
    networks.retain(|network| !network.is_default());
    networks.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    networks.dedup();
    networks
}

/// Signs a first list in an additional network that the default network's password opens.
pub(super) fn close(
    client: &Client,
    network: &Network,
    members: &Members,
    say: fn(String),
) -> anyhow::Result<()> {
    let settings = settings::of_service(network);
    let inherits = settings.is_some_and(|all| StateFile::Inherited.path(&all.state_dir).exists());
    if inherits && !members.has_list {
        let members = sign(client, network, Vec::new())?;
        say(format!(
            "The network {network} has the same password, so new hosts need its own token now."
        ));
        report(&members, &network.flag(), say);
    }
    Ok(())
}

fn remove(client: &Client, network: &Network, names: &[PeerName]) -> anyhow::Result<()> {
    let (before, flag) = (client.members()?, network.flag());
    let members = sign(client, network, names.to_vec())?;
    let from = match network.is_default() {
        true => String::new(),
        false => format!(" from {network}"),
    };
    println!(
        "Removed {}{from}. Former tokens admit nobody now: weft token{flag} prints the new one.",
        first_few(names, MAX_NAMES)
    );
    let is_absent = |name: &&PeerName| !before.has(name);
    for name in names.iter().filter(is_absent) {
        println!("{name} was gone already. If it has joined under another name, remove that too.");
    }
    report(&members, &flag, |text| println!("{text}"));
    let waiting = free_addresses(client, names, &members)?;
    if !waiting.is_empty() {
        println!(
            "The addresses become free when {} can confirm.",
            first_few(&waiting, MAX_NAMES)
        );
    }
    Ok(())
}

/// Signs a member list without these hosts, and waits for the members that are running.
pub(super) fn sign(
    client: &Client,
    network: &Network,
    names: Vec<PeerName>,
) -> anyhow::Result<Members> {
    let had_list = client.members()?.has_list;
    let members = client.change_members(&MembersRequest::Remove { names })?;
    if !had_list {
        print_error(
            "this network has a member list now. On each host, run systemctl reload weft, and \
             replace its backups of /etc/weft: with a former one, the password alone admits a host",
        );
    }
    if let Err(error) = keep_mark(network) {
        print_error(format_args!("warning: {error:#}"));
    }
    // A refusal proves nothing, because a stolen host can send one too.
    let is_alone = !members.others.is_empty() && members.others.iter().all(|one| !one.reachable);
    if is_alone && client.status()?.has_condition(Trouble::NotAllowed) {
        print_error(
            "warning: other hosts refuse this one (weft status). If they have another admin, this \
             command has no effect there",
        );
    }
    await_members(client, members, |member| member.confirmed)
}

/// Waits until the members that are running have done something.
pub(super) fn await_members(
    client: &Client,
    mut members: Members,
    is_done: fn(&Member) -> bool,
) -> anyhow::Result<Members> {
    let started = Instant::now();
    let is_late = |member: &Member| member.reachable && !is_done(member);
    while members.others.iter().any(is_late) && started.elapsed() < CONFIRMATION_TIMEOUT {
        sleep(POLL_INTERVAL);
        members = client.members()?;
    }
    Ok(members)
}

/// Names the members that have confirmed the list, and the others.
pub(super) fn report(members: &Members, flag: &str, say: fn(String)) {
    let names = |matches: fn(&Member) -> bool| {
        let matching = members.others.iter().filter(|member| matches(member));
        let names: Vec<_> = matching.map(|member| &member.name).collect();
        (!names.is_empty()).then(|| first_few(&names, MAX_NAMES))
    };
    if let Some(names) = names(|one| one.confirmed) {
        say(format!("Confirmed by {names}."));
    }
    if let Some(names) = names(|one| !one.confirmed && one.same_admin && one.reachable) {
        say(format!(
            "Not confirmed yet by {names}, although reachable: repeat this command."
        ));
    }
    if let Some(names) = names(|one| !one.confirmed && one.same_admin && !one.reachable) {
        say(format!(
            "Not confirmed yet by {names}: no answer. Each learns of it when it is back."
        ));
    }
    if let Some(names) = names(|one| !one.same_admin) {
        let admin = members.admin.as_deref().unwrap_or("NAME");
        say(format!(
            "Not confirmed yet by {names}: run weft admin{flag} {admin} there."
        ));
    }
    if !members.absent.is_empty() {
        say(format!(
            "Still members, although gone: {}. To keep them out, remove them too.",
            first_few(&members.absent, MAX_NAMES)
        ));
    }
}

/// Takes over all addresses of the hosts. Returns the members that have yet to confirm that.
///
/// The request is repeated, because a member may know a later incarnation of a removed host.
fn free_addresses(
    client: &Client,
    names: &[PeerName],
    members: &Members,
) -> anyhow::Result<Vec<PeerName>> {
    let started = Instant::now();
    let is_running = |name: &PeerName| {
        let mut others = members.others.iter();
        others.any(|member| member.name == *name && member.confirmed)
    };
    loop {
        let mut waiting = Vec::new();
        for name in names {
            let request = RemoveRequest {
                name: name.clone(),
                forget: true,
                reset_pool: false,
            };
            match client.remove(&request) {
                Ok(removed) => waiting = removed.waiting,
                // It has never had an address.
                Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => {}
                Err(error) => {
                    let context = format!("cannot free the addresses of {name}");
                    return Err(anyhow::Error::new(error).context(context));
                }
            }
        }
        if !waiting.iter().any(is_running) || started.elapsed() >= CONFIRMATION_TIMEOUT {
            return Ok(waiting);
        }
        sleep(POLL_INTERVAL);
    }
}
