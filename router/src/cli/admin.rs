//! `weft admin`: shows or changes the host that may remove others.

use anyhow::Context as _;
use control::{Member, MembersRequest, first_few};
use wire::PeerName;

use super::remove::await_members;
use super::router::RouterArgs;
use crate::policies::published::{self, Published};
use crate::settings;

/// Flags of `weft admin`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The new admin. Run this on the present one, or if that is lost, on each host
    #[arg(value_name = "NAME")]
    name: Option<PeerName>,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (client, network) = (args.router.client(), args.router.implied_network());
    let flag = network.flag();
    let Some(name) = args.name.clone() else {
        let none = || format!("this host knows no admin: run weft admin{flag} NAME on each host");
        println!("{}", client.members()?.admin.with_context(none)?);
        return Ok(());
    };
    let was_admin = client.members()?.is_admin;
    let mut members = client.change_members(&MembersRequest::Admin { name: name.clone() })?;
    let hands_over = was_admin && !members.is_admin;
    if hands_over {
        members = await_members(&client, members, |member| member.same_admin)?;
        println!("{name} is now the admin.");
    } else {
        println!("{name} is now the admin of this host.");
    }
    let others = members.others.iter().filter(|member| !member.same_admin);
    let (off, others): (Vec<_>, _) = others.partition(|member| hands_over && !member.reachable);
    let names = |members: &[&Member]| first_few(members.iter().map(|member| &member.name), 8);
    if !off.is_empty() {
        println!(
            "No answer from {}. Each follows when it is back.",
            names(&off)
        );
    }
    if !others.is_empty() {
        println!(
            "Run the same command on {}, except on hosts that you will remove.",
            names(&others)
        );
    }
    let settings = settings::of_service(&network).filter(|all| all.socket == args.router.socket());
    let Some(settings) = settings else {
        return Ok(());
    };
    let published = Published::of(published::stored(&settings.state_dir).as_deref());
    let directory = settings.policies.clone().or(settings.default_policies());
    let Some(directory) = directory.filter(|_| published != Published::default()) else {
        return Ok(());
    };
    let shown = directory.display();
    if hands_over {
        println!(
            "The policies stay in force. To edit them, run the same command on {name}, and empty \
             {shown} here."
        );
    } else if members.is_admin && published.write_missing(&directory)? > 0 {
        println!("The former admin's policies are now in {shown}.");
    }
    Ok(())
}
