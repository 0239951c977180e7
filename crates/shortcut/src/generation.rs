//! Makes the program forget what it has recorded.

use std::io;
use std::time::Duration;

use aya::maps::{Array, MapData};
use ipnet::IpNet;
use nix::time::{ClockId, clock_getres};

use crate::layout::{self, Control};
use crate::{Error, Opaque};

/// The program repeats only what it has recorded in the current generation.
#[derive(Debug)]
pub struct Generation {
    control: Opaque<Array<MapData, Control>>,
    networks: Vec<IpNet>,
    /// Jiffies per second.
    hertz: u32,
    /// Never 0, which tells the program to pause.
    number: u32,
    is_paused: bool,
}

impl Generation {
    pub(crate) fn new(control: Array<MapData, Control>, networks: &[IpNet]) -> Result<Self, Error> {
        let jiffy = clock_getres(ClockId::CLOCK_MONOTONIC_COARSE).map_err(io::Error::from)?;
        let mut generation = Self {
            control: Opaque(control),
            networks: networks.to_vec(),
            hertz: 1_000_000_000 / Duration::from(jiffy).subsec_nanos(),
            number: 0,
            is_paused: false,
        };
        generation.advance()?;
        Ok(generation)
    }

    /// Sends the next packet of each flow through the kernel. Call it after a change of anything
    /// that decides about packets. Takes a microsecond.
    pub fn advance(&mut self) -> Result<(), Error> {
        self.number = self.number % u32::MAX + 1;
        let number = if self.is_paused { 0 } else { self.number };
        let control = layout::control(number, self.hertz, &self.networks);
        Ok(self.control.0.set(0, control, 0)?)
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

    /// Whether all packets go through the kernel.
    pub const fn is_paused(&self) -> bool {
        self.is_paused
    }
}
