//! Tells the program what it may do, and makes it forget what it has recorded.

use std::io;
use std::time::Duration;

use aya::maps::{Array, MapData};
use hostnet::sysctl;
use ipnet::IpNet;
use nix::time::{ClockId, clock_getres};

use crate::layout::{Control, Settings};
use crate::{Error, Mode, Opaque, TICK, now};

/// How long a [`Permit`] outlasts its renewal's due time. Without a router, nobody would notice a
/// new rule.
const LEASE: Duration = TICK.saturating_mul(4);

/// The program repeats only what it has recorded in the current generation.
#[derive(Debug)]
pub struct Generation {
    control: Opaque<Array<MapData, Control>>,
    settings: Settings,
    /// Never 0, which tells the program to pause.
    number: u32,
    is_paused: bool,
    permit: Option<Permit>,
}

/// The parts of the shortcut that may run, besides that between the bridge's ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permit {
    /// The tunnel to this UDP port.
    pub tunnel: Option<u16>,
    /// Direct routes.
    pub has_routes: bool,
}

impl Generation {
    pub(crate) fn new(
        control: Array<MapData, Control>,
        networks: &[IpNet],
        mode: Mode,
    ) -> Result<Self, Error> {
        let jiffy = clock_getres(ClockId::CLOCK_MONOTONIC_COARSE).map_err(io::Error::from)?;
        let mut generation = Self {
            control: Opaque(control),
            settings: Settings {
                hertz: 1_000_000_000 / Duration::from(jiffy).subsec_nanos(),
                networks: networks.to_vec(),
                lease: Duration::ZERO,
                // An admission costs the routers as much as 50 requests save.
                worth: if mode == Mode::On { 32 } else { 128 },
                source_ports: [0; 2],
            },
            number: 0,
            is_paused: false,
            permit: None,
        };
        generation.advance()?;
        Ok(generation)
    }

    /// Sends the next packet of each flow through the kernel. Call it after a change of anything
    /// that decides about packets. Takes a microsecond.
    pub fn advance(&mut self) -> Result<(), Error> {
        self.number = self.number % u32::MAX + 1;
        self.write()
    }

    fn write(&mut self) -> Result<(), Error> {
        let permit = self.permit.filter(|_| !self.is_paused);
        let control = self.settings.control(permit.map(|it| (self.number, it)));
        Ok(self.control.0.set(0, &control, 0)?)
    }

    /// Lets the shortcut run for some seconds, or stops it. The next call follows within `tick`.
    pub fn permit(&mut self, permit: Option<Permit>, tick: Duration) -> Result<(), Error> {
        if permit.is_some_and(|permit| permit.tunnel.is_some()) {
            let range = sysctl::read("net/ipv4/ip_local_port_range")?;
            let mut ports = range.split_whitespace().flat_map(str::parse);
            self.settings.source_ports = [(); 2].map(|()| ports.next().unwrap_or(0));
        }
        self.settings.lease = now() + tick + LEASE;
        match std::mem::replace(&mut self.permit, permit) == permit {
            true => self.write(),
            false => self.advance(),
        }
    }

    /// Ends the tunnel until the next permit.
    pub fn end_tunnel(&mut self) -> Result<(), Error> {
        self.permit.iter_mut().for_each(|it| it.tunnel = None);
        self.advance()
    }

    /// Advances, and pauses or resumes the shortcut.
    pub fn pause(&mut self, is_paused: bool) -> Result<(), Error> {
        self.is_paused = is_paused;
        self.advance()
    }

    /// Changes with each advance.
    pub const fn number(&self) -> u32 {
        self.number
    }

    /// Whether all packets go through the kernel, whatever is permitted.
    pub const fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// The permit, unless it has expired.
    pub fn permitted(&self) -> Option<Permit> {
        self.permit.filter(|_| now() < self.settings.lease)
    }
}
