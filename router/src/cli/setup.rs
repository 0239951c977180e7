//! What `weft init` and `weft join` share. [`Setup`] decides the host's settings and changes
//! nothing. `change` applies them, and undoes that after a failure.

pub(super) mod change;
mod service;
pub(super) mod token;

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use control::{Client, ClientError, Network, Status};
use mesh::noise::Validity;
use wire::PeerName;
use zeroize::Zeroizing;

use super::router::DEADLINE;
use super::status::follow::knows_others;
use crate::driver::members;
use crate::endpoints::range::displaced;
use crate::password::host::{self, HostPassword};
use crate::password::{self, Passwords};
use crate::rules::HostAccess;
use crate::rules::firewall::{Blocked, Effect, opening_ports};
use crate::settings::{self, Draft, Options, Settings};
use crate::shared::clock::since_1970;
use crate::state::StateFile;
use token::{Access, Secrets, Shared, Token};

/// A host's settings for one network.
pub(super) struct Setup {
    pub draft: Draft,
    /// The settings of the draft, as of [`Self::validate`].
    pub settings: Settings,
    /// The status of a router that already runs.
    pub running: Option<Status>,
    pub passwords: Option<Passwords>,
    /// See [`Passwords::mistake`].
    pub mistake: Option<String>,
    /// Whether the network has a [member list](members::mark), if this command learns that.
    pub has_list: Option<bool>,
    /// Where to write the password, if it is new.
    new_password_file: Option<PathBuf>,
    /// The configuration file as it was read.
    original: String,
    /// One command at a time changes a network.
    _lock: File,
}

impl Setup {
    /// Reads the settings as the network's service would. `name` is that of `--name`.
    pub(super) fn read(network: &Network, name: Option<&PeerName>) -> anyhow::Result<Self> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "only root can read and change the settings in {}: try sudo",
            network.file().display()
        );
        let path = format!("/run/weft-setup-{network}.lock");
        let lock = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path);
        let lock = lock.and_then(|file| file.lock().map(|()| file));
        let lock = lock.with_context(|| format!("cannot lock {path}"))?;

        let variables = settings::unit_variables(network);
        let environment = settings::environment_file(network).display().to_string();
        if let Some(file) = variables.get("WEFT_CONFIG") {
            let own = network.file();
            ensure!(
                own.as_os_str() == &**file,
                "{environment} sets WEFT_CONFIG={file}: move that file to {}, and remove the \
                 variable",
                own.display()
            );
        }
        let flags = Options::of_network(network).or(Options::of_variables(&variables));
        let draft = Draft::read(flags)?;
        let host_name = nix::unistd::gethostname().unwrap_or_default();
        let host_name = host_name.to_string_lossy();
        let mut settings = draft.settings(name.map_or(&host_name, PeerName::as_str))?;
        let has = |file: StateFile| file.path(&settings.state_dir).exists();
        ensure!(
            !settings.kubernetes && !has(StateFile::Settings),
            "Kubernetes runs the network {network} on this host, and its nodes join by themselves: \
             for a separate network, run weft init --network NAME"
        );
        if has(StateFile::Inherited) && host::is_undecided(&settings) {
            host::inherit(&mut settings, HostPassword::read()).map_err(anyhow::Error::msg)?;
        }
        let (passwords, place) = match (variables.get(password::VARIABLE), password_file(&settings))
        {
            (Some(text), _) => (
                Some(Passwords::parse(text, &environment)?),
                format!("{} in {environment}", password::VARIABLE),
            ),
            (None, file) if file.exists() => (
                Some(Passwords::read_for(&file, &settings.state_dir)?),
                file.display().to_string(),
            ),
            (None, _) => (None, String::new()),
        };
        let running = match Client::new(&settings.socket, DEADLINE).status() {
            Ok(status) => Some(status),
            Err(ClientError::Connect { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        let mut setup = Self {
            original: draft.text().to_owned(),
            draft,
            settings,
            running,
            mistake: passwords.as_ref().and_then(|all| all.mistake(&place)),
            passwords,
            has_list: None,
            new_password_file: None,
            _lock: lock,
        };
        setup.check_flags()?;
        if let Some(name) = name {
            let is_set = setup.draft.has("name");
            let own = if is_set {
                setup.settings.name.as_str()
            } else {
                &host_name
            };
            if own != name.as_str() {
                ensure!(
                    !is_set && !setup.is_member(),
                    "invalid --name {name}: this host is named {own}: omit --name, or set name \
                     in {}",
                    network.file().display()
                );
                setup.draft.set("name", name.as_str());
            }
        }
        // A running member may have its password from a flag.
        let has_source = setup.settings.password_file.is_some()
            || variables.contains_key(password::VARIABLE)
            || setup.is_member() && setup.running.is_some();
        if !has_source {
            let file = password_file(&setup.settings).display().to_string();
            setup.draft.set("password_file", file);
        }
        Ok(setup)
    }

    /// Refuses a router whose network the files do not describe.
    fn check_flags(&self) -> anyhow::Result<()> {
        let (settings, file) = (&self.settings, self.settings.network.file());
        ensure!(
            self.passwords.is_some() || !self.is_member(),
            "this host's router has a password, but {} is missing: write the password there, or \
             leave that network with weft uninstall{}",
            password_file(settings).display(),
            settings.network.flag()
        );
        if let Some(Status { ipam, overlay, .. }) = &self.running {
            let (range, vni, port) = (ipam.range, overlay.vni, overlay.vxlan_port);
            ensure!(
                (range, vni, port)
                    == (
                        settings.ranges.ring(),
                        settings.vni.get(),
                        settings.vxlan_port
                    ),
                "the router runs with range {range}, vni {vni} and vxlan_port {port}, unlike {}: \
                 set these there, or stop the router",
                file.display()
            );
        }
        Ok(())
    }

    /// Whether a router has run here.
    fn has_state(&self) -> bool {
        StateFile::Identity.path(&self.settings.state_dir).exists()
    }

    /// Whether the host is already in a network with a password.
    pub(super) fn is_member(&self) -> bool {
        let running = self.running.as_ref();
        running.is_some_and(|status| status.overlay.password_required)
            || StateFile::Keys.path(&self.settings.state_dir).exists()
    }

    /// Takes a setting from `wanted`, unless the host has its own. `source` is for errors.
    pub(super) fn adopt(
        &mut self,
        shared: &Shared,
        wanted: &Settings,
        source: &str,
    ) -> anyhow::Result<()> {
        let (key, network) = (shared.key, &self.settings.network);
        let [own, wanted] = [&self.settings, wanted].map(shared.value);
        let is_set = self.draft.has(key);
        if own == wanted || !shared.must_match && (is_set || self.is_member()) {
            return Ok(());
        }
        // The stored addresses belong to the old range.
        let is_used = self.is_member() || key == token::RANGE.key && self.has_state();
        let remedies = [
            is_used.then(|| format!("run weft uninstall{}", network.flag())),
            is_set.then(|| {
                let files = [network.file(), settings::environment_file(network)];
                let files = files.iter().filter(|file| file.exists());
                let files: Vec<_> = files.map(|file| file.display().to_string()).collect();
                format!("remove {key} from {}", files.join(" and "))
            }),
        ];
        let remedies: Vec<_> = remedies.into_iter().flatten().collect();
        ensure!(
            remedies.is_empty(),
            "this host has {key} {own}, but {source} has {wanted}: to replace the host's, first {}",
            remedies.join(", and ")
        );
        self.draft.set(key, wanted);
        Ok(())
    }

    /// Whether the host has a password, and this is not one of its lines.
    pub(super) fn has_other_password(&self, password: &str) -> bool {
        let own = self.passwords.as_ref();
        own.is_some_and(|own| !own.contains(password))
    }

    /// Replaces the password of a member that has missed its change.
    pub(super) fn replace_password(&mut self, password: &str) -> anyhow::Result<()> {
        let network = &self.settings.network;
        ensure!(
            !settings::unit_variables(network).contains_key(password::VARIABLE),
            "the network has a new password: copy it from a member to {} in {}, and restart weft",
            password::VARIABLE,
            settings::environment_file(network).display()
        );
        (self.passwords, self.mistake) = (None, None);
        self.use_password(password)
    }

    /// Gives the host this password, unless it has another one.
    pub(super) fn use_password(&mut self, password: &str) -> anyhow::Result<()> {
        let file = password_file(&self.settings);
        match &self.passwords {
            Some(_) if !self.has_other_password(password) => {}
            Some(_) => {
                if let Some(mistake) = &self.mistake {
                    bail!("this host's password is not the token's: {mistake}");
                }
                let network = &self.settings.network;
                let mut old = match file.exists() {
                    true => file.display().to_string(),
                    false => password::VARIABLE.to_owned(),
                };
                if !self.settings.peers.is_empty() {
                    old += &format!(" and the setting peer in {}", network.file().display());
                }
                bail!(
                    "this host has another network's password, not the token's. To leave that \
                     network, run weft uninstall{}, and remove {old}",
                    network.flag()
                );
            }
            None => {
                self.passwords = Some(Passwords::parse(password, "the token")?);
                self.new_password_file = Some(file);
            }
        }
        Ok(())
    }

    /// Checks the draft, and makes it the settings.
    pub(super) fn validate(&mut self) -> anyhow::Result<()> {
        if let Some(error) = settings::skipped_variable(&self.settings.network) {
            bail!(error);
        }
        self.settings = self.draft.settings(self.settings.name.as_str())?;
        self.settings.check_password(true)?;
        if self.is_member() {
            return Ok(());
        }
        let Settings {
            network,
            state_dir,
            bridge,
            ranges,
            ..
        } = &self.settings;
        let has_peers = match &self.running {
            Some(status) => knows_others(status) && !status.node.left,
            None => fs::metadata(StateFile::Nodes.path(state_dir)).is_ok_and(|file| file.len() > 0),
        };
        ensure!(
            !has_peers,
            "this host is in a network without a password, and would lose its peers: add a \
             password in two steps (docs/hosts.md#encrypt), or leave with weft uninstall{}",
            network.flag()
        );
        ensure!(
            !self.settings.password_transition,
            "password_transition is on, so anyone could join: remove it from {}",
            network.file().display()
        );
        let own = crate::host::network(&mut hostnet::Netlink::open()?, bridge, &[])?;
        for range in ranges.networks() {
            let conflicts = own.conflicts(range);
            let free = own.free().filter(|_| range.addr().is_ipv4());
            ensure!(
                conflicts.is_empty(),
                "the range {range} overlaps {} on this host: remove that, or start the network \
                 with a free range: weft init{} --range {}",
                conflicts.join(", "),
                network.flag(),
                free.map_or_else(|| "CIDR".to_owned(), |free| free.to_string())
            );
            for route in own.wider(range) {
                super::print_error(format_args!(
                    "warning: the range {range} is part of the route to {route}: machines there \
                     with addresses of the range become unreachable"
                ));
            }
        }
        if let Some(refusal) = displaced::refusal(&self.settings)? {
            bail!(refusal);
        }
        Ok(())
    }

    /// The secrets that this host has.
    pub(super) fn secrets(&self) -> anyhow::Result<Secrets> {
        let (network, flag) = (&self.settings.network, self.settings.network.flag());
        let Some(passwords) = &self.passwords else {
            bail!("the network {network} has no password on this host: run weft init{flag}");
        };
        let members = members::load(&self.settings.state_dir);
        let needs_list = members.list().is_some() || members::mark(network).exists();
        ensure!(
            !needs_list || members.invitation().is_some(),
            "this host was removed or restored, or has not got the new token yet: run weft token{flag} on \
             another host"
        );
        Ok(Secrets {
            password: Zeroizing::new(passwords.current().to_owned()),
            invitation: members.invitation().cloned(),
        })
    }

    /// The token with which other hosts join, for this time or forever.
    pub(super) fn token(&self, lifetime: Option<Duration>) -> anyhow::Result<String> {
        let (secrets, settings) = (self.secrets()?, self.settings.clone());
        let access = match lifetime {
            Some(lifetime) => {
                let issued = since_1970().as_secs();
                let expires = issued.saturating_add(lifetime.as_secs());
                Access::Expiring(secrets.seal(Validity { issued, expires })?)
            }
            None => Access::Lasting(secrets),
        };
        Token { access, settings }.encode()
    }

    pub(super) fn client(&self) -> Client {
        Client::new(&self.settings.socket, DEADLINE)
    }

    /// The host's firewalls that drop containers' packets, as in `weft doctor`.
    pub(super) fn firewalls(&self) -> Vec<Blocked> {
        let Settings {
            bridge,
            tap,
            ranges,
            ..
        } = &self.settings;
        let networks: Vec<_> = ranges.networks().collect();
        let mut found = super::doctor::firewalls(bridge, tap, &networks).unwrap_or_default();
        found.retain(|firewall| firewall.effect != Effect::MayDrop);
        found.dedup_by(|a, b| a.command == b.command);
        let access = HostAccess::new(&self.settings);
        found.into_iter().map(|one| access.limit(one)).collect()
    }

    /// Prints the commands that open the host's firewalls.
    pub(super) fn print_firewalls(&self) {
        let firewalls = self.firewalls();
        for Blocked { by, command, .. } in &firewalls {
            println!("The firewall {by} drops packets from containers. Run:\n  {command}");
        }
        // Docker opens firewalld for the bridge, but not for the ports.
        let has_firewalld = service::is_active("firewalld");
        let limited = HostAccess::new(&self.settings).firewalld();
        if has_firewalld && firewalls.iter().all(|one| one.command != limited) {
            println!(
                "Docker's zone of firewalld opens this host to all containers. To admit only DNS and \
                 ICMP, run once:\n  {limited}"
            );
        }
        if has_firewalld || !firewalls.is_empty() {
            let commands = firewall_commands(&self.settings, self.settings.control_port);
            println!("If weft's ports are not open here yet, run one of:\n{commands}");
        }
    }
}

/// The commands that open a network's ports on a host with this mesh port.
pub(super) fn firewall_commands(settings: &Settings, tcp: u16) -> String {
    let mut udp = vec![settings.sleeve_port];
    // Encrypted frames use no other port.
    if settings.password_transition || !settings.plain_subnets().is_empty() {
        udp.push(settings.vxlan_port);
    }
    udp.extend(
        settings
            .has_kernel_path(true)
            .then(|| settings.kernel_vxlan_port()),
    );
    opening_ports(tcp, &udp)
}

/// The file that has the password, or will have it.
fn password_file(settings: &Settings) -> PathBuf {
    let default = || settings::beside_file(&settings.network, "password");
    settings.password_file.clone().unwrap_or_else(default)
}
