//! Admits connections to the shortcut, and makes up for the packets that conntrack does not see.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{self, Array, MapData, RingBuf};
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::nft::{
    ConnectionEntry, Counted, Direction, Nft, NftError, Phase, Timeouts, TrackedConnection,
    WindowChange,
};
use ipnet::IpNet;
use wire::Mac;

use crate::layout::{self, Flow, Station, Tuple, Wakeups};
use crate::{Error, Mode, Opaque, map, now};

/// Each takes 0.5 kB of the kernel's memory, and two system calls a second while it is busy.
/// Further connections take the usual path.
const MOST_CONNECTIONS: u32 = 16_384;
pub(crate) const MOST_FLOWS: u32 = 2 * MOST_CONNECTIONS;
/// With [`Mode::Auto`], the most connections that are admitted between two sweeps.
const MAX_ADMISSIONS: u32 = 200;
/// Requests that are read at once: more than the program's queue holds.
const BATCH: usize = 4096;
/// How often a busy connection is compared with its conntrack entry.
const CHECK: Duration = Duration::from_secs(5);
/// The same for the others, unless the entry expires earlier.
const CHECK_AT_REST: Duration = Duration::from_secs(600);
/// After this time without a packet, the timeout of an entry matters, and the next packet counts as
/// a wakeup.
const IDLE_SECS: u32 = 2;
/// After this time without a packet, a connection gives up its place if half of all are taken.
const EVICTED_SECS: u32 = 60;
/// Timeouts that differ by less count as equal.
const TOLERANCE_SECS: u32 = 5;
const TCP: u8 = 6;

/// Becomes readable when the program asks for [`Connections::admit`].
#[derive(Debug)]
pub struct Requests(pub(crate) Opaque<RingBuf<MapData>>);

/// The connections that may take the shortcut.
#[derive(Debug)]
pub struct Connections {
    bridge: String,
    mode: Mode,
    /// Since the last sweep.
    admissions: u32,
    flows: maps::HashMap<MapData, Tuple, [u8; size_of::<Flow>()]>,
    stations: maps::HashMap<MapData, Station, u32>,
    requests_lost: Opaque<Array<MapData, u64>>,
    wakeups: Opaque<Array<MapData, Wakeups>>,
    last_wakeups: Opaque<Box<Wakeups>>,
    last_slot: u16,
    netlink: Netlink,
    conntrack: Nft,
    timeouts: Timeouts,
    /// By the direction of the client's packets.
    admitted: HashMap<Direction, Admitted>,
    totals: Totals,
    routed: Routed,
}

/// The traffic to and from each address.
pub type Routed = BTreeMap<IpAddr, [Counted; 2]>;

/// Figures for the status.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// The connections that may take the shortcut now.
    pub connections: usize,
    /// Its traffic since the start.
    pub carried: Counted,
    /// Requests that were lost or refused, because there were too many.
    pub refused: u64,
}

/// The traffic that conntrack has missed, by the entry's ID and the client.
#[derive(Debug, Default)]
pub struct Bypassed(HashMap<(u32, IpAddr, u16), Unseen>);

#[derive(Debug)]
struct Unseen {
    counted: [Counted; 2],
    /// See [`Admitted::progress`].
    progress: Option<(u32, [bool; 2])>,
}

#[derive(Debug, Clone, Copy)]
struct Admitted {
    /// Of the conntrack entry.
    id: u32,
    directions: [Direction; 2],
    /// As last read.
    flows: [Flow; 2],
    /// Whether the map has the flows. The counters are needed as long as conntrack has the entry.
    is_live: bool,
    /// Whether it is idle and its entry is right, so that it is only read after a wakeup.
    is_resting: bool,
    /// When to compare it with that entry.
    due: Duration,
}

impl Connections {
    pub(crate) fn open(bridge: &str, mode: Mode, bpf: &mut Ebpf) -> Result<Self, Error> {
        Ok(Self {
            bridge: bridge.to_owned(),
            mode,
            admissions: 0,
            flows: map(bpf, "flows")?,
            stations: map(bpf, "stations")?,
            requests_lost: Opaque(map(bpf, "requests_lost")?),
            wakeups: Opaque(map(bpf, "wakeups")?),
            last_wakeups: Opaque(Box::new([0; _])),
            last_slot: 0,
            netlink: Netlink::open()?,
            conntrack: Nft::open()?,
            timeouts: Timeouts::read(),
            admitted: HashMap::new(),
            totals: Totals::default(),
            routed: Routed::new(),
        })
    }

    /// Answers the result of [`Requests::take`]. After an error, the program repeats its requests.
    pub fn admit(&mut self, requests: &[(Direction, Option<Mac>)]) -> Result<(), Error> {
        let Some(bridge) = self.netlink.link(&self.bridge)? else {
            return Ok(());
        };
        for (direction, mac) in requests {
            if let Some(mac) = *mac {
                // No interface has the index 0.
                let port = self.netlink.port_of(bridge.index, mac)?.unwrap_or(0);
                self.stations.insert(&layout::station(mac), &port, 0)?;
            }
            let is_auto = self.mode == Mode::Auto;
            let is_new = || self.flows.get(&layout::tuple(direction), 0).is_err();
            if is_auto && self.admissions >= MAX_ADMISSIONS && is_new() {
                self.totals.refused += 1;
                continue;
            }
            let entry = self.conntrack.connection(direction, &self.timeouts)?;
            // Without an answer, each packet is new to a firewall.
            let entry = entry.filter(|entry| !is_auto || entry.connection.is_answered);
            if let Some(entry) = entry.filter(is_admissible) {
                self.admit_one(&entry)?;
            }
        }
        Ok(())
    }

    fn admit_one(&mut self, entry: &ConnectionEntry) -> Result<(), Error> {
        let [there, back] = entry.directions;
        self.last_slot = self.last_slot.wrapping_add(1);
        let mut flows = [back, there].map(|reverse| Flow::new(&reverse, self.last_slot));
        let change = WindowChange {
            // The flows of an earlier entry may have bypassed this one, which conntrack has picked up.
            forget_acks: entry.is_liberal,
            ..WindowChange::default()
        };
        if let Some(mut known) = self.admitted.get(&there).copied() {
            self.read(&mut known)?;
            self.admitted.insert(there, known);
            if !known.is_of(entry) {
                self.forget(&known);
            } else if known.is_live && known.is_reset() {
                return self.check(known, now());
            } else if known.is_live && !known.has_ended() {
                return Ok(());
            } else {
                // A stray segment has ended it, or it was evicted.
                flows = known.flows;
            }
        }
        // A packet from the server has created a new entry in the opposite direction.
        if let Some(mirrored) = self.admitted.get(&back).copied() {
            self.forget(&mirrored);
        }
        if !self.admitted.contains_key(&there) && !self.make_room() {
            self.totals.refused += 1;
            return Ok(());
        }
        self.admissions += 1;
        self.conntrack.change_window(&there, change)?;
        flows.iter_mut().for_each(|flow| flow.start(now()));
        for (direction, flow) in entry.directions.iter().zip(flows) {
            self.flows.insert(&layout::tuple(direction), &flow.0, 0)?;
        }
        let admitted = Admitted {
            id: entry.connection.id,
            directions: entry.directions,
            flows,
            is_live: true,
            is_resting: false,
            due: now(),
        };
        self.admitted.insert(there, admitted);
        Ok(())
    }

    /// Returns whether there is room for another connection.
    fn make_room(&mut self) -> bool {
        let is_full = |all: &HashMap<_, _>| all.len() >= MOST_CONNECTIONS as usize;
        // Without closed connections at the last sweep, the search would be in vain.
        if is_full(&self.admitted) && self.totals.connections < self.admitted.len() {
            self.admitted.retain(|_, one| one.is_live);
            self.totals.connections = self.admitted.len();
        }
        !is_full(&self.admitted)
    }

    /// Reads the counters, repairs conntrack's timeouts, and forgets the connections that have ended.
    /// Call it every second.
    pub fn sweep(&mut self) -> Result<Totals, Error> {
        let now = now();
        self.admissions = 0;
        let wakeups = self.wakeups.0.get(&0, 0)?;
        let is_crowded = self.is_crowded();
        let needs_check = |one: &Admitted| {
            let is_evicted = is_crowded && one.progress(now).0 >= EVICTED_SECS;
            now >= one.due || one.is_live && (one.has_ended() || is_evicted)
        };
        let all = self.admitted.values();
        let due: Vec<_> = all
            .filter(|one| one.may_have_sent(&self.last_wakeups.0, &wakeups) || needs_check(one))
            .copied()
            .collect();
        if !due.is_empty() {
            self.timeouts = Timeouts::read();
        }
        for mut one in due {
            self.read(&mut one)?;
            self.admitted.insert(one.directions[0], one);
            if needs_check(&one) {
                self.check(one, now)?;
            }
        }
        *self.last_wakeups.0 = wakeups;
        let all = self.admitted.values();
        self.totals.connections = all.filter(|one| one.is_live && !one.has_ended()).count();
        let mut totals = self.totals;
        totals.refused += self.requests_lost.0.get(&0, 0)?;
        Ok(totals)
    }

    /// Whether there is nothing to sweep.
    pub fn is_empty(&self) -> bool {
        self.admitted.is_empty()
    }

    const fn is_crowded(&self) -> bool {
        self.totals.connections > MOST_CONNECTIONS as usize / 2
    }

    fn check(&mut self, mut one: Admitted, now: Duration) -> Result<(), Error> {
        let [there, _] = one.directions;
        let entry = self.conntrack.connection(&there, &self.timeouts)?;
        let Some(entry) = entry.filter(|entry| one.is_of(entry)) else {
            self.forget(&one);
            return Ok(());
        };
        let (idle, mut left) = (one.progress(now).0, entry.left);
        if one.is_live {
            let is_evicted = idle >= EVICTED_SECS && self.is_crowded();
            one.is_live = is_admissible(&entry) && !one.is_reset() && !is_evicted;
            if let Some(change) = one.repair(&entry, &self.timeouts, now) {
                self.conntrack.change_window(&there, change)?;
                left = change.left.unwrap_or(left);
            }
            if !one.is_live {
                self.remove_flows(&one);
            }
        }
        one.is_resting = !one.is_live || idle >= IDLE_SECS;
        one.due = now
            + match one.is_resting {
                true => (Duration::from_secs(left.into()) + CHECK).min(CHECK_AT_REST),
                false => CHECK,
            };
        self.admitted.insert(there, one);
        Ok(())
    }

    /// Reads the flows, and adds what they have carried since to the totals.
    fn read(&mut self, one: &mut Admitted) -> Result<(), Error> {
        for side in (0..2).filter(|_| one.is_live) {
            let direction = one.directions[side];
            let flow = match self.flows.get(&layout::tuple(&direction), 0) {
                // It was removed with an earlier connection that had this direction too.
                Err(maps::MapError::KeyNotFound) => one.flows[side].ended(),
                flow => Flow(flow?),
            };
            if one.is_resting && flow.last_seen() != one.flows[side].last_seen() {
                (one.is_resting, one.due) = (false, Duration::ZERO);
            }
            let (before, now) = (one.flows[side].bypassed(), flow.bypassed());
            let add = |total: &mut Counted| {
                total.packets += now.packets.saturating_sub(before.packets);
                total.bytes += now.bytes.saturating_sub(before.bytes);
            };
            add(&mut self.totals.carried);
            let routed = match flow.by_underlay() {
                [true, _] => Some((direction.source, 1)),
                [_, true] => Some((one.directions[1 - side].source, 0)),
                _ => None,
            };
            if let Some((remote, way)) = routed.filter(|_| now != before) {
                add(&mut self.routed.entry(remote.ip()).or_default()[way]);
            }
            one.flows[side] = flow;
        }
        Ok(())
    }

    fn forget(&mut self, one: &Admitted) {
        if one.is_live {
            self.remove_flows(one);
        }
        self.admitted.remove(&one.directions[0]);
    }

    fn remove_flows(&mut self, one: &Admitted) {
        for direction in &one.directions {
            self.flows
                .remove(&layout::tuple(direction))
                .ignore("it only fails if the flow is gone");
        }
    }

    /// Lets conntrack follow all connections again, once the program has stopped.
    pub fn release(&mut self) -> Result<(), Error> {
        for (there, one) in std::mem::take(&mut self.admitted) {
            self.forget(&one);
            if one.is_live
                && let Some(entry) = self.conntrack.connection(&there, &self.timeouts)?
            {
                restore(&mut self.conntrack, &entry, &self.timeouts)?;
            }
        }
        Ok(())
    }

    /// Returns the traffic on direct routes since the last call.
    pub fn take_routed(&mut self) -> Routed {
        std::mem::take(&mut self.routed)
    }

    /// Returns the traffic that conntrack has missed.
    pub fn bypassed(&mut self) -> Result<Bypassed, Error> {
        self.sweep()?;
        let now = now();
        let all = self.admitted.iter().map(|(there, one)| {
            let unseen = Unseen {
                counted: one.flows.each_ref().map(Flow::bypassed),
                progress: one.is_live.then(|| one.progress(now)),
            };
            ((one.id, there.source.ip(), there.source.port()), unseen)
        });
        Ok(Bypassed(all.collect()))
    }
}

impl Admitted {
    fn is_of(&self, entry: &ConnectionEntry) -> bool {
        self.id == entry.connection.id && self.directions == entry.directions
    }

    fn may_have_sent(&self, before: &Wakeups, now: &Wakeups) -> bool {
        let slot = self.flows[0].slot();
        self.is_live && (!self.is_resting || before[slot] != now[slot])
    }

    fn has_ended(&self) -> bool {
        self.flows.iter().any(Flow::has_ended)
    }

    fn is_reset(&self) -> bool {
        self.flows.iter().any(Flow::is_reset)
    }

    /// Seconds since the last packet, and whether each side waits for an acknowledgement.
    fn progress(&self, now: Duration) -> (u32, [bool; 2]) {
        let [there, back] = &self.flows;
        let idle = now.saturating_sub(there.last_seen().max(back.last_seen()));
        let waits = [there.is_unacknowledged(back), back.is_unacknowledged(there)];
        (idle.as_secs().try_into().unwrap_or(u32::MAX), waits)
    }

    /// The change that makes the entry expire as if conntrack had seen all packets. It misses
    /// acknowledgements, and the datagram that makes a UDP flow a stream.
    fn repair(
        &self,
        entry: &ConnectionEntry,
        timeouts: &Timeouts,
        now: Duration,
    ) -> Option<WindowChange> {
        if !self.is_live {
            let close = self.is_reset() && entry.connection.phase != Phase::Opening;
            return Some(WindowChange {
                // No twin can help a later reset.
                forget_acks: true,
                close,
                left: close.then(|| timeouts.of_reset()),
            });
        }
        let (idle, waits) = self.progress(now);
        let is_tcp = entry.connection.protocol == TCP;
        let timeout = match is_tcp {
            true => timeouts.of_open(waits.contains(&true)),
            false if entry.connection.is_answered => timeouts.of_stream(),
            false => return None,
        };
        let wanted = timeout.saturating_sub(idle);
        let differs = entry.left.abs_diff(wanted) > TOLERANCE_SECS;
        let left = (idle >= IDLE_SECS && differs).then_some(wanted);
        let is_right = entry.is_liberal && !entry.connection.unacknowledged.contains(&true);
        (left.is_some() || is_tcp && !is_right).then_some(WindowChange {
            left,
            ..WindowChange::default()
        })
    }
}

impl Bypassed {
    /// Returns the connection as conntrack would report it without the shortcut.
    pub fn complete(&self, connection: &TrackedConnection) -> TrackedConnection {
        let mut whole = *connection;
        let Some(unseen) = self.0.get(&(whole.id, whole.client, whole.client_port)) else {
            return whole;
        };
        let seen = [&mut whole.sent, &mut whole.received];
        for (seen, unseen) in seen.into_iter().zip(unseen.counted) {
            if let Some(seen) = seen {
                seen.packets += unseen.packets;
                seen.bytes += unseen.bytes;
            }
        }
        if let Some(progress) = unseen.progress {
            (whole.idle, whole.unacknowledged) = progress;
        }
        whole
    }
}

impl Requests {
    /// The next requests: each a flow, and the MAC address to which it leaves the bridge.
    pub fn take(&mut self) -> Vec<(Direction, Option<Mac>)> {
        let next = || layout::request(&self.0.0.next()?);
        std::iter::from_fn(next).take(BATCH).collect()
    }
}

impl AsRawFd for Requests {
    fn as_raw_fd(&self) -> RawFd {
        self.0.0.as_raw_fd()
    }
}

/// Lets conntrack follow the TCP connections of pods in these networks again.
pub(crate) fn restore_tracking(networks: &[IpNet]) -> Result<(), NftError> {
    let (mut conntrack, timeouts) = (Nft::open()?, Timeouts::read());
    for entry in conntrack.liberal_connections(&timeouts)? {
        let TrackedConnection { client, server, .. } = entry.connection;
        let is_of_pod = |net: &IpNet| net.contains(&client) || net.contains(&server);
        if networks.iter().any(is_of_pod) {
            restore(&mut conntrack, &entry, &timeouts)?;
        }
    }
    Ok(())
}

fn restore(nft: &mut Nft, entry: &ConnectionEntry, timeouts: &Timeouts) -> Result<(), NftError> {
    if !entry.is_liberal {
        return Ok(());
    }
    let is_open = is_admissible(entry) && entry.left > timeouts.of_reset();
    let change = WindowChange {
        forget_acks: true,
        close: false,
        left: is_open.then(|| timeouts.of_open(false)),
    };
    nft.change_window(&entry.directions[0], change)
}

/// Policies by DNS name need each answer, also on a socket that a client keeps.
fn is_admissible(entry: &ConnectionEntry) -> bool {
    const DNS_PORT: u16 = 53;
    let connection = &entry.connection;
    connection.phase == Phase::Open && connection.asked_port != DNS_PORT && !entry.is_inspected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resting_connection_is_read_only_after_its_own_wakeup() {
        let direction = Direction {
            protocol: TCP,
            source: ([10, 32, 0, 2], 40_000).into(),
            destination: ([10, 32, 0, 3], 80).into(),
        };
        let before = [u8::MAX; _];
        let mut now = before;
        now[7] = 0;
        let read = |is_live, is_resting| {
            let connection = |slot| Admitted {
                id: 1,
                directions: [direction; 2],
                flows: [Flow::new(&direction, slot); 2],
                is_live,
                is_resting,
                due: Duration::MAX,
            };
            let is_read = |slot: &u16| connection(*slot).may_have_sent(&before, &now);
            (0..20_000).filter(is_read).collect::<Vec<_>>()
        };
        assert_eq!(read(true, true), [7, 16_391]);
        assert_eq!(read(true, false).len(), 20_000);
        assert!(read(false, true).is_empty());
    }
}
