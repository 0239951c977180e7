//! Asks the other host for the network's members, before anything changes here.
//!
//! A router that joins under a stopped member's name counts as its reinstallation, and takes its
//! addresses at once. So only an earlier check can prevent that.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use mesh::noise::{Channel, ChannelError, Secured, Side};
use mesh::{Census, Hello, KnownNode};

use crate::cli::setup::Setup;
use crate::cli::setup::change::Progress;
use crate::driver::mesh_config::mesh_config;
use crate::password::sessions::control_keys;
use crate::shared::random;
use crate::state::identity::Identity;

/// Time limit for the whole list.
const DEADLINE: Duration = Duration::from_secs(10);
/// The name in the other host's log. With its own name, this host would cast doubt on a namesake.
const NAME: &str = "weft-join";

/// Fails if `host` refuses the token, or if another machine has this host's name. If that machine is
/// unreachable, its removal may be under way. The router reports all other obstacles.
pub(super) fn check(stream: &TcpStream, host: &str, setup: &Setup) -> anyhow::Result<Progress<()>> {
    let settings = &setup.settings;
    let identity = Identity::generate()?;
    let passwords = setup.passwords.as_ref().context("there is no password")?;
    let keys = control_keys(settings, &identity, passwords.stretch()?);
    let keys = keys.context("there is no password")?;
    let channel = Channel::new(Side::Dialled, &keys.secrets, None, random::bytes()?);
    let hello = Hello {
        name: NAME.parse()?,
        ..mesh_config(settings, &identity, wire::ethernet::IPV6_MIN_MTU)?.me
    };
    let mut census = Census::new(hello, None);
    let end = Instant::now() + DEADLINE;
    let read = secure(stream, channel, end).and_then(|keys| ask(stream, keys, &mut census, end));
    if let Err(error) = read {
        let is_refused = match error.downcast_ref() {
            // A router without a password may be about to get one.
            Some(ChannelError::PeerIsPlain) => true,
            Some(error) if error.is_other_password() => bail!(super::wrong_token(host, settings)),
            Some(ChannelError::Malformed) | None => census.is_refused(),
            Some(_) => true,
        };
        // A namesake may be in the missing part of the list.
        if !is_refused {
            return Ok(Err(format!(
                "cannot read the network's members from {host}: {error:#}. Check weft status \
                 there, or join through another member"
            )));
        }
    }
    let own = hostnet::Netlink::open()?.global_addresses(None)?;
    let is_elsewhere = |member: &&KnownNode| {
        let mut addresses = member.entry.all_addresses();
        !addresses.any(|address| own.iter().any(|own| own.addr() == address.ip()))
    };
    let mut namesakes = census
        .members()
        .filter(|one| one.entry.name == settings.name);
    let Some(KnownNode { entry, idle }) = namesakes.find(is_elsewhere) else {
        return Ok(Ok(()));
    };
    let (name, place) = (&entry.name, entry.all_addresses().next());
    let place = place.map_or("another host".to_owned(), |place| place.ip().to_string());
    let in_use = format!("name {name} is in use by {place}: join with another --name");
    ensure!(!idle.is_zero(), in_use);
    Ok(Err(format!(
        "{in_use}. That host has been unreachable for {}. If it is gone for good, first run weft \
         rmpeer{} {name} on {host}",
        humantime::format_duration(*idle),
        settings.network.flag()
    )))
}

fn secure(mut stream: &TcpStream, mut channel: Channel, end: Instant) -> anyhow::Result<Secured> {
    stream.write_all(&channel.outgoing())?;
    loop {
        let secured = channel.receive(&read(stream, end)?);
        // After an error, these bytes tell the reason.
        let sent = stream.write_all(&channel.outgoing());
        if let Some(secured) = secured? {
            return Ok(sent.map(|()| secured)?);
        }
    }
}

fn ask(
    mut stream: &TcpStream,
    mut keys: Secured,
    census: &mut Census,
    end: Instant,
) -> anyhow::Result<()> {
    // The first bytes may have come with the handshake.
    let mut sealed = Vec::new();
    while !census.receive(&keys.receiver.open(&sealed)?)? {
        stream.write_all(&keys.sender.seal(&census.outgoing()))?;
        sealed = read(stream, end)?;
    }
    Ok(())
}

fn read(mut stream: &TcpStream, end: Instant) -> anyhow::Result<Vec<u8>> {
    // A time of zero is an error.
    stream.set_read_timeout(Some(end.saturating_duration_since(Instant::now())))?;
    let mut bytes = vec![0; 64 << 10];
    let len = stream.read(&mut bytes)?;
    ensure!(len > 0, "closed by the other host");
    bytes.truncate(len);
    Ok(bytes)
}
