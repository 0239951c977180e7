//! `weft rmpeer`: takes over the addresses of a removed node, or resets the address pool after an
//! attack by a member.

use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use control::{RemoveRequest, Removed};
use wire::PeerName;

use super::print_error;
use super::router::RouterArgs;

/// Long enough for a node to restart, or to reconnect after an outage.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(20);
/// Connected nodes confirm sooner than this.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Flags of `weft rmpeer`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Names of the nodes. They must be down, because their addresses are assigned to other pods
    #[arg(required = true, value_name = "NAME")]
    names: Vec<PeerName>,

    /// Also free the blocks of addresses that the nodes keep for their return. Only for machines
    /// that are wiped or scrapped
    #[arg(long)]
    forget: bool,

    /// Reset the address pool, because NAME was hostile. Pods keep their addresses. First run
    /// weft remove, to keep NAME out
    #[arg(long, conflicts_with = "forget")]
    reset_pool: bool,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    if args.reset_pool && args.names.len() > 1 {
        print_error("--reset-pool takes only one NAME: remove the others with --forget afterwards");
        return ExitCode::FAILURE;
    }
    let client = args.router.client();
    let mut code = ExitCode::SUCCESS;
    let mut ask = |name: &PeerName| {
        let answer = client.remove(&RemoveRequest {
            name: name.clone(),
            forget: args.forget,
            reset_pool: args.reset_pool,
        });
        if let Err(error) = &answer {
            print_error(error);
            code = ExitCode::FAILURE;
        }
        answer.ok()
    };
    let names = args.names.iter();
    let mut removals = Vec::from_iter(names.filter_map(|name| Some((name, ask(name)?))));
    if !args.reset_pool {
        confirm(&mut removals, ask);
    }
    for (name, removed) in &removals {
        match args.reset_pool {
            true => println!(
                "address pool reset, without {name}. All nodes use the new pool within seconds."
            ),
            false => println!("{}", describe(name, removed)),
        }
        print_unheard(name, removed);
    }
    // Kubernetes has no admin.
    let admin = client.members().ok().and_then(|members| members.admin);
    if let Some(admin) = admin.filter(|_| !removals.is_empty()) {
        let flag = args.router.implied_network().flag();
        print_error(format_args!(
            "a host that starts again rejoins. To keep it out, run weft remove{flag} NAME on {admin}"
        ));
    }
    code
}

/// Repeats the removals until all other nodes have confirmed them, and drops those that fail.
///
/// A removal covers the incarnations that this node knows of. Another node may know a later one,
/// which would count as a return. Only the operator can say that the removed node is still down.
fn confirm(
    removals: &mut Vec<(&PeerName, Removed)>,
    mut ask: impl FnMut(&PeerName) -> Option<Removed>,
) {
    let started = Instant::now();
    let mut has_told = false;
    while let Some((_, pending)) = removals.iter().find(|(_, one)| !one.waiting.is_empty())
        && started.elapsed() < CONFIRMATION_TIMEOUT
    {
        if !has_told && started.elapsed() >= NOTICE_DELAY {
            print_error(format_args!(
                "waiting up to {} s for {} to confirm",
                CONFIRMATION_TIMEOUT.as_secs(),
                joined(&pending.waiting)
            ));
            has_told = true;
        }
        sleep(POLL_INTERVAL);
        removals.retain_mut(|(name, removed)| {
            let Some(again) = ask(name) else {
                // The first request has had its effect.
                print_unheard(name, removed);
                return false;
            };
            *removed = Removed {
                taken: removed.taken.saturating_add(again.taken),
                unheard: std::mem::take(&mut removed.unheard),
                ..again
            };
            true
        });
    }
}

fn describe(name: &PeerName, removed: &Removed) -> String {
    let mut text = match removed.taken {
        // Also if the takeover began between two requests.
        0 => format!("{name} removed."),
        taken => format!("{name} removed: taking over {taken} addresses."),
    };
    if !removed.waiting.is_empty() {
        text += &format!(
            " Not confirmed yet by {} (see weft status ipam): repeat this command when these \
             nodes are connected, or remove them too.",
            joined(&removed.waiting)
        );
    }
    match &removed.reserved_blocks[..] {
        [] => {}
        [block] => text += &format!(" Its block {block} stays reserved in case the node returns."),
        blocks => {
            let blocks = blocks.join(", ");
            text += &format!(" Its blocks {blocks} stay reserved in case the node returns.");
        }
    }
    text
}

fn print_unheard(name: &PeerName, removed: &Removed) {
    if !removed.unheard.is_empty() {
        println!(
            "{} must still be down: removed before {name}, without confirming that removal",
            joined(&removed.unheard)
        );
    }
}

fn joined(names: &[PeerName]) -> String {
    let names: Vec<&str> = names.iter().map(PeerName::as_str).collect();
    names.join(", ")
}
