//! Asks the other host about the token and the network's members, before anything changes here.
//!
//! A router that joins under a stopped member's name counts as its reinstallation, and takes its
//! addresses at once. So only an earlier check can prevent that.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use mesh::noise::{Channel, ChannelError, Psk, SealingKey, Secured, Side};
use mesh::{Census, Hello, KnownNode, RefusalCode};

use crate::cli::setup::change::Progress;
use crate::cli::setup::token::{Sealed, Secrets};
use crate::driver::mesh_config::mesh_config;
use crate::driver::targets::Remembered;
use crate::password::Passwords;
use crate::password::sessions::control_keys;
use crate::settings::Settings;
use crate::shared::random;
use crate::state::StateDir;
use crate::state::identity::Identity;

/// Time limit for the whole list.
const DEADLINE: Duration = Duration::from_secs(10);
/// The name in the other host's log. With its own name, this host would cast doubt on a namesake.
const NAME: &str = "weft-join";

/// The token is of this network, but admits nobody any more.
#[derive(Debug, thiserror::Error)]
#[error(
    "{host} refuses the token: {why}. Get the current one with weft token{flag} on the admin. If \
     {host} is cut off from the admin, join through another member"
)]
pub(super) struct Outdated {
    host: String,
    why: String,
    flag: String,
}

/// A connection with the other host.
pub(super) struct Visit<'a> {
    pub stream: TcpStream,
    pub host: &'a str,
    pub settings: &'a Settings,
}

impl Visit<'_> {
    /// Exchanges a token that expires for the network's secrets.
    pub(super) fn redeem(&self, sealed: &Sealed) -> anyhow::Result<Progress<Secrets>> {
        let (host, end) = (self.host, Instant::now() + DEADLINE);
        let mut channel = self.channel(&Identity::generate()?, vec![sealed.proof.clone()])?;
        channel.show_voucher(sealed.validity);
        let key = self.secure(channel, end).and_then(|mut keys| {
            let mut key = keys.receiver.open(&[])?;
            while key.is_empty() {
                key = keys.receiver.open(&self.read(end)?)?;
            }
            let key = key.try_into().ok().context("invalid answer")?;
            Ok(SealingKey(Psk::new(key)))
        });
        let error = match key {
            Ok(key) => return sealed.open(&key).map(Ok),
            Err(error) => error,
        };
        match error.downcast_ref() {
            Some(ChannelError::Refused(refusal)) if refusal.code == RefusalCode::Voucher => {
                bail!(self.outdated(&refusal.text))
            }
            _ => Ok(Err(format!("cannot show the token to {host}: {error:#}"))),
        }
    }

    /// Reads the members. Fails if the other host refuses the token. The router reports all other
    /// obstacles, so the result is empty then.
    pub(super) fn census(&self, secrets: &Secrets) -> anyhow::Result<Progress<Census>> {
        let (host, settings, identity) = (self.host, self.settings, Identity::generate()?);
        let passwords = Passwords::parse(&secrets.password, "the token")?;
        let channel = self.channel(&identity, passwords.stretch()?)?;
        let hello = Hello {
            name: NAME.parse()?,
            ..mesh_config(settings, &identity, wire::ethernet::IPV6_MIN_MTU)?.me
        };
        let invitation = secrets.invitation.as_ref();
        let mut census = Census::new(hello, invitation);
        let end = Instant::now() + DEADLINE;
        let keys = self.secure(channel, end);
        let read = keys.and_then(|keys| self.ask(keys, &mut census, end));
        if let Some(list) = census.list()
            && !invitation.is_some_and(|invitation| list.has_invitation(invitation))
        {
            bail!(
                self.outdated("a removal or rotation has replaced it, or that host has missed one")
            );
        }
        if let Err(error) = read {
            let is_refused = match error.downcast_ref() {
                // A router without a password may be about to get one.
                Some(ChannelError::PeerIsPlain) => true,
                Some(error) if error.is_other_password() => {
                    bail!(super::wrong_token(host, settings))
                }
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
        Ok(Ok(census))
    }

    /// Whether the other host's network is this host's: they have a member in common.
    pub(super) fn is_own_network(&self, census: &Census) -> bool {
        let stored = Remembered::load(&StateDir::new(&self.settings.state_dir)).nodes();
        let is_stored = |one: &KnownNode| stored.iter().any(|own| own.entry.id == one.entry.id);
        census.members().any(is_stored)
    }

    /// Fails if another machine has this host's name. If that machine is unreachable, its removal
    /// may be under way.
    pub(super) fn check_name(&self, census: &Census) -> anyhow::Result<Progress<()>> {
        let own = hostnet::Netlink::open()?.global_addresses(None)?;
        let is_elsewhere = |member: &&KnownNode| {
            let mut addresses = member.entry.all_addresses();
            !addresses.any(|address| own.iter().any(|own| own.addr() == address.ip()))
        };
        let mut namesakes = census
            .members()
            .filter(|one| one.entry.name == self.settings.name);
        let Some(KnownNode { entry, idle }) = namesakes.find(is_elsewhere) else {
            return Ok(Ok(()));
        };
        let (name, place) = (&entry.name, entry.all_addresses().next());
        let place = place.map_or("another host".to_owned(), |place| place.ip().to_string());
        let in_use = format!("name {name} is in use by {place}: join with another --name");
        ensure!(!idle.is_zero(), in_use);
        Ok(Err(format!(
            "{in_use}. That host has been unreachable for {}. If it is gone for good, first run \
             weft remove{} {name} on the admin, and take its new token",
            humantime::format_duration(*idle),
            self.settings.network.flag(),
        )))
    }

    fn outdated(&self, why: &str) -> Outdated {
        Outdated {
            host: self.host.to_owned(),
            why: why.to_owned(),
            flag: self.settings.network.flag(),
        }
    }

    fn channel(&self, identity: &Identity, passwords: Vec<Psk>) -> anyhow::Result<Channel> {
        let keys = control_keys(self.settings, identity, passwords);
        let secrets = keys.context("there is no password")?.secrets;
        Ok(Channel::new(
            Side::Dialled,
            &secrets,
            None,
            random::bytes()?,
        ))
    }

    fn secure(&self, mut channel: Channel, end: Instant) -> anyhow::Result<Secured> {
        let mut stream = &self.stream;
        stream.write_all(&channel.outgoing())?;
        loop {
            let secured = channel.receive(&self.read(end)?);
            // After an error, these bytes tell the reason.
            let sent = stream.write_all(&channel.outgoing());
            if let Some(secured) = secured? {
                return Ok(sent.map(|()| secured)?);
            }
        }
    }

    fn ask(&self, mut keys: Secured, census: &mut Census, end: Instant) -> anyhow::Result<()> {
        // The first bytes may have come with the handshake.
        let mut sealed = Vec::new();
        while !census.receive(&keys.receiver.open(&sealed)?)? {
            (&self.stream).write_all(&keys.sender.seal(&census.outgoing()))?;
            sealed = self.read(end)?;
        }
        Ok(())
    }

    fn read(&self, end: Instant) -> anyhow::Result<Vec<u8>> {
        let mut stream = &self.stream;
        // A time of zero is an error.
        stream.set_read_timeout(Some(end.saturating_duration_since(Instant::now())))?;
        let mut bytes = vec![0; 64 << 10];
        let len = stream.read(&mut bytes)?;
        ensure!(len > 0, "closed by the other host");
        bytes.truncate(len);
        Ok(bytes)
    }
}
