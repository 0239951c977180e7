//! `weft init`: starts an encrypted network on this host.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{anyhow, bail};
use control::{MembersRequest, Network, Ranges, Status, first_few};
use wire::PeerName;

use super::setup::{Setup, change, token};
use crate::driver::members;
use crate::settings::{Draft, Options, Settings};

/// Time limit for the router to become ready.
const READINESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `weft init`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The containers' addresses, which must not overlap a LAN or VPN; the value dual adds IPv6
    /// [default: 10.32.0.0/12, or the network's setting]
    #[arg(long, value_name = "CIDR")]
    range: Option<String>,

    /// This host's name in the network [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<PeerName>,

    /// The network's name. Another name starts an additional network beside the first
    #[arg(long, env = "WEFT_NETWORK", value_name = "NAME", default_value_t)]
    network: Network,

    /// Do not print the token, for example because the output is logged; weft token prints it
    #[arg(long)]
    hide_token: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let mut setup = Setup::read(&args.network, args.name.as_ref())?;
    if let Some(mistake) = &setup.mistake {
        // The command may be repeated in a network that runs with this password.
        if !setup.is_member() {
            bail!("{mistake}");
        }
        super::print_error(mistake);
    }
    if let Some(range) = &args.range {
        let mut wanted = Draft::empty(Options::of_network(&args.network)).settings("host")?;
        wanted.ranges = Ranges::parse(range, &wanted.ranges.to_string())
            .map_err(|error| anyhow!("invalid --range {range:?}: {error}"))?;
        setup.adopt(&token::RANGE, &wanted, "--range")?;
    }
    let had_password = setup.passwords.is_some();
    if !had_password {
        setup.use_password(&token::new_password()?)?;
    }
    setup.validate()?;
    // A network that runs on its password alone goes on so, and its tokens stay valid.
    let is_founding = !setup.is_member() || members::mark(&args.network).exists();
    setup.has_list = (is_founding && setup.settings.peers.is_empty()).then_some(true);
    let (settings, is_member) = (&setup.settings, setup.is_member());
    let may_start = is_member || settings.seeds.contains(&settings.name);
    if let Some(peer) = settings.peers.first().filter(|_| !may_start) {
        bail!(
            "this host has the peer {peer} of another network: run weft join {peer} TOKEN, or \
             remove peer from {}",
            args.network.file().display()
        );
    }
    change::apply(&setup, |change| {
        change.wait(READINESS_TIMEOUT, |_| Ok(Ok(())))?;
        let client = setup.client().patient();
        let is_new = setup.has_list.is_some() && !client.members()?.has_list;
        if is_new {
            client.change_members(&MembersRequest::Remove { names: Vec::new() })?;
        }
        let token = match args.hide_token {
            true => "TOKEN".to_owned(),
            false => setup.token(None)?,
        };
        // The token is needed most while other hosts are missing.
        let status = change.wait(READINESS_TIMEOUT, |status| {
            if status.node.left {
                bail!(
                    "this host has left its network: return with weft join, or run weft \
                     uninstall{} first",
                    args.network.flag()
                );
            }
            Ok(
                match status.not_ready.is_empty() || is_member && !status.peers.is_empty() {
                    true => Ok(status.clone()),
                    false => Err(format!(
                        "the router is not ready: {}. If other hosts still run the network, use \
                         weft join instead",
                        status.not_ready.join("; ")
                    )),
                },
            )
        })?;
        let addresses = addresses(settings, &status);
        let first = addresses
            .first()
            .map_or_else(|| "ADDRESS".to_owned(), IpAddr::to_string);
        let verb = if is_member && !is_new {
            "This host is already in"
        } else {
            "Created"
        };
        let sudo = std::env::var_os("SUDO_USER").map_or("", |_| "sudo ");
        // Shells run `echo` themselves, so neither `ps` nor sudo's log shows the token.
        let mut text = format!(
            "{verb} the network {}, {}.\nOn each other host, run:  \
            echo {token} | {sudo}weft join {first} -",
            args.network, settings.ranges
        );
        if let [_, others @ ..] = &addresses[..]
            && !others.is_empty()
        {
            text += &format!("\nOther addresses of this host: {}", first_few(others, 8));
        }
        if let Some(file) = settings
            .password_file
            .as_ref()
            .filter(|_| had_password && is_new)
        {
            text += &format!(
                "\nUsed the existing password in {}. Earlier tokens admit nobody, so each host has \
                 to join with this one.",
                file.display()
            );
        }
        Ok(text)
    })
}

/// The addresses at which other hosts may reach this one, the likeliest first.
fn addresses(settings: &Settings, status: &Status) -> Vec<IpAddr> {
    match settings.listen.filter(|address| !address.is_unspecified()) {
        Some(address) => vec![address],
        None => status
            .node
            .underlay
            .iter()
            .map(|address| address.ip())
            .collect(),
    }
}
