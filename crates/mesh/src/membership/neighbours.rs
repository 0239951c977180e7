//! Control connections, and which peers a node wants as neighbours.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use wire::PeerId;

use super::choice::Nearest;
use super::config::Limits;
use super::connection::{ConnId, Connection, Phase};
use super::connection_slots::ConnectionSlots;
use super::hello::Hello;
use super::roster::Roster;

/// With fewer wanted connections than this, a node keeps the unneeded ones too.
const FOOTHOLD: usize = 3;
/// How long the cached addresses of known nodes stay valid.
const KNOWN: Duration = Duration::from_secs(1);

/// All control connections of a node.
///
/// Its neighbours are the peers with an established connection, one for each.
#[derive(Debug)]
pub(crate) struct Neighbours {
    connections: BTreeMap<ConnId, Connection>,
    /// The established connection with each neighbour.
    established: BTreeMap<PeerId, ConnId>,
    /// Accepted connections during their handshake.
    handshakes: ConnectionSlots<ConnId>,
    nearest: Nearest,
    wanted: BTreeSet<PeerId>,
    /// Addresses of known nodes, cached.
    known: HashSet<IpAddr>,
    /// When `known` expires.
    known_until: Duration,
}

impl Neighbours {
    pub(crate) fn new(limits: &Limits) -> Self {
        let handshakes = limits.handshakes;
        Self {
            connections: BTreeMap::new(),
            established: BTreeMap::new(),
            handshakes: ConnectionSlots::new(handshakes, (handshakes / 4).max(1)),
            nearest: Nearest::new(),
            wanted: BTreeSet::new(),
            known: HashSet::new(),
            known_until: Duration::ZERO,
        }
    }

    /// Removes all connections and returns them.
    pub(crate) fn clear(&mut self) -> BTreeMap<ConnId, Connection> {
        self.established.clear();
        self.handshakes.retain(|_| false);
        self.nearest = Nearest::new();
        self.wanted.clear();
        std::mem::take(&mut self.connections)
    }

    pub(crate) fn get(&self, conn: ConnId) -> Option<&Connection> {
        self.connections.get(&conn)
    }

    pub(crate) fn get_mut(&mut self, conn: ConnId) -> Option<&mut Connection> {
        self.connections.get_mut(&conn)
    }

    /// The established connection with a peer.
    pub(crate) fn of(&self, id: PeerId) -> Option<ConnId> {
        self.established.get(&id).copied()
    }

    /// The state of the established connection with a peer.
    pub(crate) fn connection_of(&self, id: PeerId) -> Option<&Connection> {
        self.get(self.of(id)?)
    }

    /// The remote address of the established connection with a peer.
    pub(crate) fn address_of(&self, id: PeerId) -> Option<SocketAddr> {
        self.connection_of(id)?.remote
    }

    pub(crate) fn contains(&self, id: PeerId) -> bool {
        self.established.contains_key(&id)
    }

    /// The neighbours and their connections, ordered by identity.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PeerId, ConnId)> {
        self.established.iter().map(|(id, conn)| (*id, *conn))
    }

    /// Number of neighbours.
    pub(crate) fn len(&self) -> usize {
        self.established.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.established.is_empty()
    }

    /// Established connections that match `wanted`.
    pub(crate) fn matching(&self, wanted: impl Fn(&Connection) -> bool) -> Vec<ConnId> {
        let matches = |conn: &ConnId| self.get(*conn).is_some_and(&wanted);
        self.established.values().copied().filter(matches).collect()
    }

    /// Neighbours whose current entries are known. If this node listed others, peers would consider
    /// them reachable before they can accept their entries.
    pub(crate) fn introduced(&self) -> impl Iterator<Item = PeerId> {
        let introduced = |conn| self.get(conn).is_some_and(|conn| conn.introduced);
        self.iter()
            .filter(move |(_, conn)| introduced(*conn))
            .map(|(id, _)| id)
    }

    /// A neighbour whose connection neither side needs, and that is reachable on another route.
    pub(crate) fn spare(&self, roster: &Roster) -> Option<ConnId> {
        let unneeded = |conn| self.get(conn).is_some_and(|conn| !conn.is_needed());
        self.iter()
            .find(|(id, conn)| unneeded(*conn) && roster.is_spare(*id))
            .map(|(_, conn)| conn)
    }

    /// Whether a connection in any phase matches `wanted`.
    pub(crate) fn any(&self, wanted: impl Fn(&Connection) -> bool) -> bool {
        self.connections.values().any(wanted)
    }

    /// The connections whose Hello was accepted, established or not.
    pub(crate) fn greeted(&self) -> Vec<(ConnId, Box<Hello>)> {
        let all = self.connections.iter();
        Vec::from_iter(all.filter_map(|(conn, one)| Some((*conn, one.hello.clone()?))))
    }

    /// Takes the Hellos that are held.
    pub(crate) fn take_held(&mut self) -> Vec<(ConnId, Box<Hello>)> {
        let all = self.connections.iter_mut();
        Vec::from_iter(all.filter_map(|(conn, one)| Some((*conn, one.held.take()?))))
    }

    /// Whether a handshake with this peer is in progress.
    pub(crate) fn is_pending(&self, id: PeerId) -> bool {
        self.handshakes_with(id).next().is_some()
    }

    /// Like [`Self::is_pending`], but ignores handshakes that may have died with the last
    /// connection.
    pub(crate) fn is_connecting(&self, id: PeerId) -> bool {
        self.handshakes_with(id).any(|one| !one.may_be_dead)
    }

    fn handshakes_with(&self, id: PeerId) -> impl Iterator<Item = &Connection> {
        self.connections
            .values()
            .filter(move |one| one.is_handshake_with(id))
    }

    /// Adds a connection that this node is dialling.
    pub(crate) fn dial(&mut self, conn: ConnId, connection: Connection) {
        self.connections.insert(conn, connection);
    }

    /// Adds an accepted connection. Returns the one that has to be closed for it, if any.
    pub(crate) fn accept(
        &mut self,
        conn: ConnId,
        remote: SocketAddr,
        is_known: bool,
        now: Duration,
    ) -> Option<ConnId> {
        let connection = Connection::new(Phase::Hello, None, Some(remote), now);
        self.connections.insert(conn, connection);
        self.handshakes.insert(remote.ip(), is_known, conn)
    }

    /// Makes this the connection with a peer. Returns the previous one.
    pub(crate) fn establish(&mut self, id: PeerId, conn: ConnId) -> Option<ConnId> {
        self.handshakes.retain(|other| *other != conn);
        self.established.insert(id, conn)
    }

    /// Removes a closed connection. Its peer remains a neighbour until [`Self::disconnect`].
    pub(crate) fn remove(&mut self, conn: ConnId) -> Option<Connection> {
        self.handshakes.retain(|other| *other != conn);
        self.connections.remove(&conn)
    }

    /// Removes a neighbour.
    pub(crate) fn disconnect(&mut self, id: PeerId) {
        self.established.remove(&id);
        for connection in self.connections.values_mut() {
            connection.may_be_dead |= connection.is_handshake_with(id);
        }
    }

    /// Adds a reachable peer to those to choose from.
    pub(crate) fn add_candidate(&mut self, me: PeerId, id: PeerId) {
        self.nearest.insert(me, id);
    }

    /// Removes an unreachable peer from those to choose from.
    pub(crate) fn remove_candidate(&mut self, me: PeerId, id: PeerId) {
        self.nearest.remove(me, id);
    }

    /// Selects the peers to connect to. For those that `failed`, it adds others.
    pub(crate) fn choose(
        &mut self,
        roster: &Roster,
        failed: impl Fn(PeerId) -> bool,
    ) -> BTreeSet<PeerId> {
        let established = &self.established;
        let avoid = |id: PeerId| failed(id) && !established.contains_key(&id);
        let mut chosen = self.nearest.choose(roster, avoid);
        // Peers that failed are still dialled, with a growing back-off, and regain their place when
        // they answer.
        chosen.extend(self.nearest.choose(roster, |_| false));
        chosen
    }

    /// Sets the peers that this node wants as neighbours.
    pub(crate) fn want(&mut self, wanted: BTreeSet<PeerId>) {
        self.wanted = wanted;
    }

    pub(crate) fn is_wanted(&self, id: PeerId) -> bool {
        self.wanted.contains(&id)
    }

    /// Whether enough wanted peers are connected to do without the other connections.
    pub(crate) fn has_foothold(&self) -> bool {
        let held = self.wanted.iter().filter(|id| self.contains(**id));
        held.count() >= FOOTHOLD.min(self.wanted.len())
    }

    /// Whether a neighbour or another known node has this address. `others` are the addresses of
    /// known nodes. They are read only once a second.
    pub(crate) fn is_known_address(
        &mut self,
        address: IpAddr,
        others: impl Iterator<Item = IpAddr>,
        now: Duration,
    ) -> bool {
        if self.known_until <= now {
            let own = self
                .established
                .keys()
                .filter_map(|id| self.address_of(*id));
            self.known = own.map(|own| own.ip()).chain(others).collect();
            self.known_until = now + KNOWN;
        }
        self.known.contains(&address.to_canonical())
    }
}

#[cfg(test)]
impl Neighbours {
    pub(crate) fn connections(&self) -> &BTreeMap<ConnId, Connection> {
        &self.connections
    }

    /// Number of accepted connections during their handshake.
    pub(crate) fn handshakes(&self) -> usize {
        self.handshakes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PeerId = PeerId([1; 8]);

    fn remote(last: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, last], 40_000))
    }

    fn with_handshakes(handshakes: usize) -> Neighbours {
        let limits = Limits {
            handshakes,
            ..Limits::default()
        };
        Neighbours::new(&limits)
    }

    /// Otherwise, established connections would displace new ones.
    #[test]
    fn a_connection_occupies_a_slot_during_its_handshake_only() {
        let mut neighbours = with_handshakes(1);
        let [first, second, third] = [1, 2, 3].map(ConnId::Accepted);
        let accept = |neighbours: &mut Neighbours, conn, last| {
            neighbours.accept(conn, remote(last), false, Duration::ZERO)
        };
        assert_eq!(accept(&mut neighbours, first, 1), None);
        assert_eq!(neighbours.establish(A, first), None);
        assert_eq!(accept(&mut neighbours, second, 2), None);
        neighbours.remove(second);
        assert_eq!(accept(&mut neighbours, third, 3), None);
        assert_eq!(accept(&mut neighbours, second, 2), Some(third));
        assert_eq!(neighbours.address_of(A), Some(remote(1)));
    }

    #[test]
    fn known_addresses_are_cached_for_a_second() {
        let mut neighbours = with_handshakes(1);
        let other = remote(9).ip();
        let mut known = |others: &[IpAddr], millis| {
            let now = Duration::from_millis(millis);
            neighbours.is_known_address(other, others.iter().copied(), now)
        };
        assert!(!known(&[], 5000));
        assert!(!known(&[other], 5999));
        assert!(known(&[other], 6000));
    }
}
