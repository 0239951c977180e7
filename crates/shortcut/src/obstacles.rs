//! Finds what other programs have set up that must see each packet.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::time::{Duration, Instant};

use hostnet::nft::Nft;
use hostnet::steady::Traffic;
use hostnet::{ipsec, iptables};
use nix::time::{ClockId, clock_gettime};

use crate::{Error, Layout, Mode, POLL_INTERVAL};

/// The pause after reading nftables, as a multiple of its CPU time.
const REST: u32 = 10;
/// The shortcut goes on during a pause or a reading that is shorter.
const MAX_WAIT: Duration = Duration::from_millis(500);
/// The Services of IPVS, after three lines of titles.
const IPVS: &str = "/proc/thread-self/net/ip_vs";

/// Why packets have to take the usual path, for people.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Obstacles {
    /// For the whole shortcut.
    pub all: Option<String>,
    /// For its tunnel headers.
    pub tunnel: Option<String>,
}

/// Searches for [`Obstacles`].
#[derive(Debug)]
pub struct Search {
    mode: Mode,
    port: u16,
    nft: Nft,
    /// The transaction of nftables and the layout for which its rules were read.
    read: Option<(u32, Layout)>,
    of_nftables: Obstacles,
    /// The CPU time of that reading, and the end of the pause after it.
    cost: Duration,
    rested: Instant,
    polled: Option<Instant>,
    of_iptables: Obstacles,
}

impl Obstacles {
    fn or(self, other: &Self) -> Self {
        Self {
            all: self.all.or_else(|| other.all.clone()),
            tunnel: self.tunnel.or_else(|| other.tunnel.clone()),
        }
    }
}

impl Search {
    pub(crate) fn open(mode: Mode, port: u16) -> Result<Self, Error> {
        Ok(Self {
            mode,
            port,
            nft: Nft::open()?,
            read: None,
            of_nftables: Obstacles::default(),
            of_iptables: Obstacles::default(),
            cost: Duration::ZERO,
            rested: Instant::now(),
            polled: None,
        })
    }

    /// The tables that are `own` do not count.
    pub fn run(&mut self, layout: &Layout, is_own: &dyn Fn(&str) -> bool) -> Obstacles {
        self.find(layout, is_own).unwrap_or_else(|error| {
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
            let cause = cause.unwrap_or_default();
            let reason = Some(format!("cannot read other programs' rules: {error}{cause}"));
            Obstacles {
                all: reason.clone().filter(|_| self.mode == Mode::Auto),
                tunnel: reason,
            }
        })
    }

    fn find(&mut self, layout: &Layout, is_own: &dyn Fn(&str) -> bool) -> Result<Obstacles, Error> {
        let mut found = layout.obstacles.clone();
        if self.mode == Mode::On {
            found.all = None;
        } else {
            self.read_nftables(layout, is_own)?;
            self.poll(layout)?;
            found = found.or(&self.of_nftables).or(&self.of_iptables);
        }
        // A card may encrypt what the program would record.
        if !layout.cards.is_empty() && ipsec::has_policies()? {
            found.tunnel = Some("the node has an IPsec policy".to_owned());
            if self.mode == Mode::Auto && layout.has_routes() {
                found.all.clone_from(&found.tunnel);
            }
        }
        Ok(found)
    }

    fn read_nftables(
        &mut self,
        layout: &Layout,
        is_own: &dyn Fn(&str) -> bool,
    ) -> Result<(), Error> {
        let now = (self.nft.generation()?, layout.clone());
        if self.read.as_ref() == Some(&now) {
            return Ok(());
        }
        let was_read = self.read.take().is_some();
        let pause = self.rested.saturating_duration_since(Instant::now());
        if pause > MAX_WAIT || was_read && self.cost > MAX_WAIT {
            let reason = "nftables has changed, and reading its rules takes long";
            self.of_nftables.all = Some(reason.to_owned());
            return Ok(());
        }
        std::thread::sleep(pause);
        let (started, nft) = (cpu_time(), &mut self.nft);
        let found = rules(layout, self.port, |it| Ok(nft.varying_rule(it, is_own)?));
        self.cost = cpu_time().saturating_sub(started);
        self.rested = Instant::now() + self.cost * REST;
        (self.of_nftables, self.read, self.polled) = (found?, Some(now), None);
        Ok(())
    }

    /// Reads what does not report its changes.
    fn poll(&mut self, layout: &Layout) -> Result<(), Error> {
        if self.polled.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            let started = Instant::now();
            self.of_iptables = rules(layout, self.port, |it| Ok(iptables::varying_rule(it)?))?;
            if has_ipvs()? {
                self.of_iptables.all = Some("the node has Services of IPVS".to_owned());
            }
            self.polled = Some(started);
        }
        Ok(())
    }
}

/// Asks `find` for a rule that must see each packet of each part.
fn rules(
    layout: &Layout,
    port: u16,
    mut find: impl FnMut(&Traffic) -> Result<Option<String>, Error>,
) -> Result<Obstacles, Error> {
    let mut find = |traffic: Option<Traffic>, accepted: &str| {
        let rule = traffic.map(|traffic| find(&traffic)).transpose()?.flatten();
        // The names of tables and chains can have any characters.
        let rule = rule.map(|rule| rule.escape_debug().to_string());
        let reason =
            |rule| format!("{rule} must see each packet, unless you accept {accepted} first");
        Ok::<_, Error>(rule.map(reason))
    };
    let (ports, cards) = (layout.ports.clone(), layout.routed.clone());
    let pods = |bridge| Traffic::Pods {
        bridge,
        ports,
        cards,
    };
    let all = find(layout.bridge.clone().map(pods), "established connections")?;
    let cards = layout.cards.clone();
    let tunnel = (all.is_none() && !cards.is_empty()).then_some(Traffic::Tunnel { port, cards });
    let tunnel = find(tunnel, &format!("UDP {port}"))?;
    Ok(Obstacles { all, tunnel })
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

fn has_ipvs() -> io::Result<bool> {
    match File::open(IPVS) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        file => Ok(BufReader::new(file?).lines().nth(3).transpose()?.is_some()),
    }
}
