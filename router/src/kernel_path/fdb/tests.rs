//! The mirror beside a model of the kernel's tables.

use proptest::prelude::*;

use super::*;

const DEVICE: u32 = 7;
const POD_PORT: u32 = 9;
const DEVICES: Indices = [Some(DEVICE), None];

/// The bridge and one device, which holds four learned addresses.
#[derive(Default)]
struct Kernel {
    entries: BTreeSet<FdbEntry>,
    notifications: Vec<FdbChange>,
    /// The remote whose route each entry of the device has cached.
    cached: BTreeMap<Mac, IpAddr>,
}

impl Kernel {
    fn change(&mut self, change: FdbChange) {
        let is_changed = match change {
            FdbChange::Add(new) => {
                let is_replaced = |old: &FdbEntry| {
                    (old.mac, old.remote.is_some()) == (new.mac, new.remote.is_some())
                };
                let is_new = !self.entries.contains(&new);
                self.entries
                    .retain(|old| new.mac == Mac::ZERO || !is_replaced(old));
                self.entries.insert(new);
                if let Some(remote) = new.remote {
                    self.cached.entry(new.mac).or_insert(remote);
                }
                is_new
            }
            FdbChange::Delete(old) => self.entries.remove(&old),
        };
        if let FdbChange::Delete(old) = change
            && is_changed
            && old.remote.is_some()
        {
            self.cached.remove(&old.mac);
        }
        self.notifications.extend(is_changed.then_some(change));
    }

    fn learned(&self) -> impl Iterator<Item = &FdbEntry> {
        let entries = self.entries.iter();
        entries.filter(|entry| entry.remote.is_some() && !entry.is_static)
    }

    /// A frame arrives from a remote, or from a local pod.
    fn frame(&mut self, mac: Mac, remote: Option<IpAddr>) {
        let has_room = self.learned().filter(|entry| entry.mac != mac).count() < 4;
        if remote.is_some() && has_room {
            self.change(FdbChange::Add(FdbEntry::learned(DEVICE, mac, remote)));
        }
        let port = remote.map_or(POD_PORT, |_| DEVICE);
        self.change(FdbChange::Add(FdbEntry::learned(port, mac, None)));
    }

    /// The addresses that the bridge has on the device, with the device's remote.
    fn switched(&self) -> BTreeMap<Mac, Option<IpAddr>> {
        let entries = self.entries.iter();
        let on_device = entries.filter(|entry| entry.index == DEVICE && entry.remote.is_none());
        let remote = |mac| self.learned().find(|entry| entry.mac == mac)?.remote;
        on_device
            .map(|entry| (entry.mac, remote(entry.mac)))
            .collect()
    }
}

fn address(n: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, n])
}

/// Each of three peers is absent (0), admitted (1) or in use (2).
fn members(states: [u8; 3]) -> Members {
    let mut members = Members::default();
    for (n, state) in (0..).zip(states).filter(|(_, state)| *state > 0) {
        let (id, router) = (PeerId([n + 1; 8]), SocketAddr::new(address(n), 6784));
        let sources = BTreeSet::from([address(n)]).into();
        members.admitted.insert(id, Vtep { router, sources });
        members.used.extend((state == 2).then_some(id));
    }
    members
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The last remote is a stranger.
    Frame(u8, Option<u8>),
    /// The kernel ages an entry, or somebody deletes it.
    Delete(usize),
    Members([u8; 3]),
    Restart,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (0..6_u8, prop::option::weighted(0.8, 0..4_u8)).prop_map(|(mac, from)| Event::Frame(mac, from)),
        2 => any::<usize>().prop_map(Event::Delete),
        2 => [0..3_u8, 0..3_u8, 0..3_u8].prop_map(Event::Members),
        1 => Just(Event::Restart),
    ]
}

proptest! {
    /// Each of the six static entries is in only one list, or in none.
    #[test]
    fn paths_are_adopted_from_lists_with_gaps(listed in prop::array::uniform6(0..=REREADS + 1)) {
        let (wanted, mut mirror) = (members([2; 3]), Mirror::default());
        mirror.load(DEVICES, Vec::new());
        let of_peers = wanted.in_use().map(|(id, vtep)| mirror.entries_of(id, vtep.router));
        let entries: Vec<_> = of_peers.flatten().flatten().zip(listed).collect();
        let mut reads = 0;
        let mut read = || {
            let list = entries.iter().filter(|(_, at)| *at == reads);
            let list = list.map(|(entry, _)| *entry).collect();
            reads += 1;
            Ok::<_, ()>(list)
        };
        mirror.load(DEVICES, read().unwrap());
        mirror.complete(&wanted.by_source(), read).unwrap();

        let left = mirror.left(&wanted.by_source());
        for (id, lists) in wanted.used.iter().zip(listed.chunks(2)) {
            prop_assert_eq!(left.contains_key(id), lists.iter().all(|at| *at <= REREADS));
        }
        prop_assert_eq!(reads, 1 + listed.into_iter().max().unwrap().min(REREADS));
    }

    #[test]
    fn the_bridge_only_leads_to_peers_in_use(events in prop::collection::vec(event(), 0..60)) {
        let (mut kernel, mut mirror) = (Kernel::default(), Mirror::default());
        let mut wanted = Members::default();
        mirror.load(DEVICES, Vec::new());
        for event in events {
            let (before, mut is_dirty) = (wanted.clone(), false);
            match event {
                Event::Frame(mac, from) => kernel.frame(Mac([2, 0, 0, 0, 0, mac]), from.map(address)),
                Event::Delete(at) => {
                    let entry = kernel.entries.iter().nth(at % kernel.entries.len().max(1));
                    entry.copied().into_iter().for_each(|entry| kernel.change(FdbChange::Delete(entry)));
                }
                Event::Members(states) => {
                    wanted = members(states);
                    let mut by_source = before.by_source();
                    let grown = wanted.growth(&before, &mut by_source);
                    is_dirty = grown.is_none();
                    prop_assert!(is_dirty || by_source == wanted.by_source());
                    let plan = mirror.extend(&wanted, &grown.unwrap_or_default());
                    plan.changes.into_iter().for_each(|change| kernel.change(change));
                }
                Event::Restart => {
                    let entries = kernel.entries.iter().filter(|entry| entry.index == DEVICE);
                    mirror.load(DEVICES, entries.copied().collect());
                    let in_use = wanted.in_use().map(|(id, vtep)| (id, vtep.clone()));
                    prop_assert_eq!(mirror.left(&wanted.by_source()), in_use.collect());
                }
            }
            let used: BTreeSet<_> = wanted.in_use().map(|(_, vtep)| vtep.router.ip()).collect();
            let admitted = wanted.by_source();
            for _ in 0..2 {
                for change in std::mem::take(&mut kernel.notifications) {
                    mirror.follow(change);
                    is_dirty |= mirror.needs_plan(change, |_, remote| used.contains(&remote));
                }
                if std::mem::take(&mut is_dirty) {
                    let plan = mirror.plan(&wanted);
                    let needed = kernel.learned().filter(|entry| {
                        let remote = entry.remote.unwrap();
                        admitted.contains_key(&remote) && kernel.cached[&entry.mac] == remote
                    });
                    let needed: Vec<_> = needed.copied().collect();
                    plan.changes.into_iter().for_each(|change| kernel.change(change));
                    // The peer's frames may lead the bridge back to the device at any step.
                    prop_assert!(needed.iter().all(|entry| kernel.entries.contains(entry)));
                    for mac in kernel.switched().into_keys().filter(|_| !plan.flushed.is_empty()) {
                        kernel.change(FdbChange::Delete(FdbEntry::learned(DEVICE, mac, None)));
                    }
                }
            }
            let floods = kernel.entries.iter().filter(|entry| entry.mac == Mac::ZERO);
            prop_assert_eq!(&floods.filter_map(|entry| entry.remote).collect::<BTreeSet<_>>(), &used);
            let answers = kernel.entries.iter().filter(|entry| entry.port.is_some());
            prop_assert_eq!(answers.count(), wanted.admitted.len());
            prop_assert!(kernel.learned().all(|entry| admitted.contains_key(&entry.remote.unwrap())));
            prop_assert!(kernel.learned().all(|entry| entry.remote == Some(kernel.cached[&entry.mac])));
            let switched = kernel.switched();
            prop_assert!(switched.values().flatten().all(|remote| used.contains(remote)));
            prop_assert!(mirror.current().all(|(mac, remote)| switched[&mac] == Some(remote)));
            // Frames without an entry in the device would miss the peer that has left.
            if !before.used.is_subset(&wanted.used) {
                prop_assert!(switched.values().all(Option::is_some));
            }
        }
    }
}

/// The router's table would have it as a local one.
#[test]
fn an_address_that_returns_to_a_peer_is_reported() {
    let (mut kernel, mut mirror) = (Kernel::default(), Mirror::default());
    mirror.load(DEVICES, Vec::new());
    let mac = Mac([2, 0, 0, 0, 0, 1]);
    for remote in [Some(1), None, Some(1), Some(2)].map(|n| n.map(address)) {
        kernel.frame(mac, remote);
        let changes = std::mem::take(&mut kernel.notifications).into_iter();
        let seen: Vec<_> = changes.filter_map(|change| mirror.follow(change)).collect();
        assert_eq!(seen, Vec::from_iter(remote.map(|_| (mac, remote))));
    }
}
