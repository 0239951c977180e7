//! `weft remove`: bars hosts from the network, and frees their addresses.

use std::thread::sleep;
use std::time::{Duration, Instant};

use control::{
    Client, ClientError, ErrorCode, Member, Members, MembersRequest, RemoveRequest, first_few,
};
use wire::{PeerName, Trouble};

use super::print_error;
use super::router::RouterArgs;

/// Time limit for running members to confirm. They need less than a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Most names in one message.
const MAX_NAMES: usize = 32;

/// Flags of `weft remove`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Names of the hosts, as in weft status. They may be running
    #[arg(required = true, value_name = "NAME")]
    names: Vec<PeerName>,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (client, flag) = (args.router.client(), args.router.implied_network().flag());
    let before = client.members()?.others;
    let members = sign(&client, args.names.clone())?;
    println!(
        "Removed {}. Former tokens admit nobody now: weft token{flag} prints the new one.",
        first_few(&args.names, MAX_NAMES)
    );
    let is_absent = |name: &&PeerName| before.iter().all(|member| member.name != **name);
    for name in args.names.iter().filter(is_absent) {
        println!("{name} had left already. If it has joined under another name, remove that too.");
    }
    report(&members, &flag, |text| println!("{text}"));
    let waiting = free_addresses(&client, &args.names, &members)?;
    if !waiting.is_empty() {
        println!(
            "The addresses become free when {} can confirm.",
            first_few(&waiting, MAX_NAMES)
        );
    }
    Ok(())
}

/// Signs a member list without these hosts, and waits for the members that are running.
pub(super) fn sign(client: &Client, names: Vec<PeerName>) -> anyhow::Result<Members> {
    let mut members = client.change_members(&MembersRequest::Remove { names })?;
    // A refusal proves nothing, because a stolen host can send one too.
    let is_alone = !members.others.is_empty() && members.others.iter().all(|one| !one.reachable);
    if is_alone && client.status()?.has_condition(Trouble::NotAllowed) {
        print_error(
            "warning: other hosts refuse this one (weft status). If they have another admin, this \
             command has no effect there",
        );
    }
    let started = Instant::now();
    let is_late = |member: &Member| member.reachable && !member.confirmed;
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
