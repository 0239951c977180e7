//! `weft admin`: shows or changes the host that may remove others.

use anyhow::Context as _;
use control::{MembersRequest, first_few};
use wire::PeerName;

use super::router::RouterArgs;

/// Flags of `weft admin`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The new admin. Each host decides for itself, so run the command on all of them
    #[arg(value_name = "NAME")]
    name: Option<PeerName>,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (client, flag) = (args.router.client(), args.router.implied_network().flag());
    let Some(name) = args.name.clone() else {
        let none = || format!("this host knows no admin: run weft admin{flag} NAME on each host");
        println!("{}", client.members()?.admin.with_context(none)?);
        return Ok(());
    };
    let members = client.change_members(&MembersRequest::Admin { name: name.clone() })?;
    println!("{name} is now the admin of this host.");
    let others = members.others.iter().filter(|member| !member.same_admin);
    let others: Vec<_> = others.map(|member| &member.name).collect();
    if !others.is_empty() {
        println!(
            "Run the same command on {}, except on hosts that you will remove.",
            first_few(&others, 8)
        );
    }
    Ok(())
}
