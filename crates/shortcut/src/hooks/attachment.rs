//! The ways to attach the program to one interface, and the removal of an earlier router's.
//!
//! Only kernels before Linux 6.6, which lack tcx, need the modules `cls_bpf` and `sch_ingress`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Instant;

use aya::programs::ProgramFd;
use hostnet::errors::ResultExt as _;
use hostnet::kernel::Feature;
use hostnet::tc::{Filter, FilterQdisc, Hook};
use hostnet::{Link, Netlink, NetlinkError, stamp, tcx};
use ipnet::IpNet;
use nix::errno::Errno;

use crate::Error;
use crate::connections::restore_tracking;

const HOOKS: [Hook; 2] = [Hook::Ingress, Hook::Egress];
/// After the filters of other programs, to which `tc` gives 49152 or less, and after that of the
/// [stamp]. So the program records no frame that has missed the rules.
pub const FILTER_PRIORITY: u16 = 65_001;

/// The kinds of interfaces. Each has its own programs, by [`HOOKS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Port,
    Device,
    Underlay,
}

#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) fd: ProgramFd,
    pub(crate) id: u32,
}

/// How an interface has the program.
#[derive(Debug)]
pub(super) enum Attachment {
    /// In its `clsact`, after the filters of other programs.
    Filter,
    /// By tcx, for the bridge's ports. Closing their links would delay the router's end by seconds.
    Tcx,
    /// By tcx for as long as the router runs, so that nothing stays on a card.
    Links([OwnedFd; 2]),
}

#[derive(Debug)]
pub(super) struct Attacher {
    bridge: String,
    programs: BTreeMap<Place, [Program; 2]>,
    netlink: Netlink,
    has_tcx: bool,
}

impl Attachment {
    /// tcx would bypass the filters of a qdisc.
    pub(super) fn suits(&self, qdisc: Option<FilterQdisc>) -> bool {
        qdisc == matches!(self, Self::Filter).then_some(FilterQdisc::Clsact)
    }
}

impl Attacher {
    pub(super) fn open(
        bridge: &str,
        programs: BTreeMap<Place, [Program; 2]>,
    ) -> Result<Self, Error> {
        Ok(Self {
            bridge: bridge.to_owned(),
            programs,
            netlink: Netlink::open()?,
            has_tcx: tcx::is_available(),
        })
    }

    pub(super) const fn has_tcx(&self) -> bool {
        self.has_tcx
    }

    fn ids(&self) -> Vec<u32> {
        self.programs.values().flatten().map(|it| it.id).collect()
    }

    /// The IDs of all programs at both tcx hooks of an interface.
    pub(super) fn programs(&self, index: u32) -> BTreeSet<u32> {
        let hooks = HOOKS.into_iter().filter(|_| self.has_tcx);
        hooks.flat_map(|hook| programs(index, hook)).collect()
    }

    /// Stores the programs' IDs in an alternative name of the bridge, for [`remove`]. Without
    /// `CAP_SYS_ADMIN`, nothing else tells a program of tcx from those of others.
    pub(super) fn note_programs(&mut self, bridge: &Link) -> Result<(), NetlinkError> {
        let ids: Vec<_> = self.ids().iter().map(u32::to_string).collect();
        let name = note_prefix(&self.bridge) + &ids.join("-");
        match self.has_tcx && !bridge.alt_names.contains(&name) {
            true => self.netlink.add_alt_name(bridge.index, &name),
            false => Ok(()),
        }
    }

    /// Names a qdisc, filter or program that another program has added to one of weft's interfaces.
    pub(super) fn foreign(
        &mut self,
        link: &Link,
        qdiscs: &[(u32, String)],
    ) -> Result<Option<String>, NetlinkError> {
        let own = [filter_of(&self.bridge), stamp::filter(&self.bridge)];
        let (ids, name) = (self.ids(), &link.name);
        for (_, kind) in qdiscs.iter().filter(|(index, _)| *index == link.index) {
            if kind == "clsact" {
                let filters = filters(&mut self.netlink, link.index)?;
                if filters.iter().any(|filter| !own.contains(filter)) {
                    return Ok(Some(format!("{name} has a filter of tc")));
                }
            } else if kind != "noqueue" && kind != "noop" {
                return Ok(Some(format!("{name} has the qdisc {kind}")));
            }
        }
        let foreign = self
            .programs(link.index)
            .into_iter()
            .find(|id| !ids.contains(id));
        Ok(foreign.map(|id| format!("{name} has the BPF program {id}")))
    }

    /// Attaches the program after those of others. The error names the interface and the reason.
    pub(super) fn attach(
        &mut self,
        (link, place): (&Link, Place),
        qdisc: Option<FilterQdisc>,
        before: Option<Attachment>,
    ) -> Result<Attachment, String> {
        let (name, own) = (&link.name, &self.programs[&place]);
        let is_last =
            |(hook, own): (Hook, &Program)| programs(link.index, hook).pop() == Some(own.id);
        match before {
            Some(Attachment::Filter) | None => {}
            Some(tcx) if qdisc.is_none() && HOOKS.into_iter().zip(own).all(is_last) => {
                return Ok(tcx);
            }
            Some(tcx) => self.detach(link, tcx),
        }
        match qdisc {
            Some(FilterQdisc::Ingress) => Err(format!(
                "{name} has the qdisc ingress, as for a bandwidth limit"
            )),
            None if self.has_tcx => self
                .by_tcx(link, place)
                .map_err(|it| format!("{name}: {it}")),
            _ => match self.by_filter(link, place, qdisc.is_some()) {
                Ok(()) => Ok(Attachment::Filter),
                // The kernel does not know the kind of qdisc or filter.
                Err(error) if error.errno() == Some(Errno::ENOENT) => {
                    Err(format!("{name}: {error}: {}", Feature::Bpf.remedy()))
                }
                Err(error) => Err(format!("{name}: {error}")),
            },
        }
    }

    fn by_tcx(&mut self, link: &Link, place: Place) -> io::Result<Attachment> {
        let [ingress, egress] = [0, 1].map(|side| {
            let program = self.programs[&place][side].fd.as_fd();
            ((link.index, HOOKS[side]), program)
        });
        if place == Place::Underlay {
            let links = [
                tcx::link(ingress.0, ingress.1)?,
                tcx::link(egress.0, egress.1)?,
            ];
            return Ok(Attachment::Links(links));
        }
        let attached = tcx::attach(ingress.0, ingress.1).and(tcx::attach(egress.0, egress.1));
        if attached.is_err() {
            self.detach(link, Attachment::Tcx);
        }
        attached.map(|()| Attachment::Tcx)
    }

    fn by_filter(
        &mut self,
        link: &Link,
        place: Place,
        has_qdisc: bool,
    ) -> Result<(), NetlinkError> {
        if !has_qdisc {
            self.netlink.add_clsact(link.index)?;
        }
        let own = filter_of(&self.bridge);
        for (hook, program) in HOOKS.into_iter().zip(&self.programs[&place]) {
            let program = ("weft-shortcut", program.fd.as_fd());
            self.netlink.set_filter((link.index, hook), own, program)?;
        }
        Ok(())
    }

    pub(super) fn detach(&mut self, link: &Link, attachment: Attachment) {
        let detached = match attachment {
            // The qdisc stays, because deleting it drops packets.
            Attachment::Filter => {
                let deleted = self
                    .netlink
                    .del_filters(link.index, filter_of(&self.bridge));
                deleted.map_err(Error::from)
            }
            Attachment::Tcx => detach(link.index, &self.ids()).map_err(Error::from),
            Attachment::Links(links) => return drop(links),
        };
        detached.or_warn("cannot detach the shortcut");
    }
}

/// Removes the program of the router with this bridge from all interfaces, and lets conntrack follow
/// the pods in these networks again. `deletes_qdiscs`: also delete each `clsact` that is then empty,
/// which interrupts its interface for a moment.
pub fn remove(bridge: &str, networks: &[IpNet], deletes_qdiscs: bool) -> Result<(), Error> {
    let mut netlink = Netlink::open()?;
    let found = find_filters(&mut netlink, bridge)?;
    let (prefix, mut notes) = (note_prefix(bridge), Vec::new());
    if let Some(Link {
        index, alt_names, ..
    }) = netlink.link(bridge)?
    {
        let names = alt_names.into_iter().filter(|it| it.starts_with(&prefix));
        notes.extend(names.map(|name| (index, name)));
    }
    let restore = || match found.is_empty() && notes.is_empty() || networks.is_empty() {
        true => Ok(()),
        false => restore_tracking(networks),
    };
    // Resets need this as soon as a filter is gone, and timeouts after the last packet.
    let restored = restore();
    let removed = delete_filters(&mut netlink, &found, deletes_qdiscs);
    let removed = removed.and(remove_noted(&mut netlink, &prefix, &notes));
    let restored = restored.and(restore());
    removed.and(restored.map_err(Error::from))
}

/// Removes only the filters, which takes no time. Programs of tcx stay for [`remove`].
pub fn remove_filters(bridge: &str) -> Result<(), Error> {
    let mut netlink = Netlink::open()?;
    let found = find_filters(&mut netlink, bridge)?;
    delete_filters(&mut netlink, &found, false)
}

/// An interface's index, the program's filter there, and whether it has no other one.
type Found = (u32, Filter, bool);

/// weft 0.4 had the program where the [stamp] is now. Only a bridge has that at its ingress.
fn find_filters(netlink: &mut Netlink, bridge: &str) -> Result<Vec<Found>, NetlinkError> {
    let places = [filter_of(bridge), stamp::filter(bridge)];
    let (bridge, mut found) = (netlink.link(bridge)?.map(|link| link.index), Vec::new());
    for (index, qdisc) in netlink.filter_qdiscs()? {
        if qdisc == FilterQdisc::Clsact && Some(index) != bridge {
            let (ingress, all) = (
                netlink.filters(index, Hook::Ingress)?,
                filters(netlink, index)?,
            );
            let own = places.into_iter().filter(|own| ingress.contains(own));
            found.extend(own.map(|own| (index, own, all.iter().all(|one| *one == own))));
        }
    }
    Ok(found)
}

fn delete_filters(
    netlink: &mut Netlink,
    found: &[Found],
    deletes_qdiscs: bool,
) -> Result<(), Error> {
    for &(index, own, is_alone) in found {
        match is_alone && deletes_qdiscs {
            true => netlink.del_clsact(index)?,
            false => netlink.del_filters(index, own)?,
        }
    }
    Ok(())
}

/// Detaches the programs of tcx that these alternative names of a bridge list.
fn remove_noted(netlink: &mut Netlink, prefix: &str, notes: &[(u32, String)]) -> Result<(), Error> {
    // If tcx cannot be listed, the programs stay until their pods end, and forward nothing.
    for (bridge, note) in notes.iter().filter(|_| tcx::is_available()) {
        let ids = note[prefix.len()..].split('-').flat_map(str::parse);
        let (ids, mut detached) = (Vec::from_iter(ids), Ok(()));
        for link in netlink.links()? {
            let started = Instant::now();
            detached = detached.and(detach(link.index, &ids));
            // Lets others change interfaces for half of the time.
            std::thread::sleep(started.elapsed());
        }
        detached?;
        netlink.del_alt_name(*bridge, note)?;
    }
    Ok(())
}

/// Detaches these programs of tcx. Succeeds if the interface is gone.
fn detach(index: u32, ids: &[u32]) -> io::Result<()> {
    for hook in HOOKS {
        for id in programs(index, hook)
            .into_iter()
            .filter(|id| ids.contains(id))
        {
            match tcx::detach((index, hook), id) {
                Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => {}
                detached => detached?,
            }
        }
    }
    Ok(())
}

/// Empty if the interface is gone.
fn programs(index: u32, hook: Hook) -> Vec<u32> {
    tcx::programs((index, hook)).unwrap_or_default()
}

fn filters(netlink: &mut Netlink, index: u32) -> Result<Vec<Filter>, NetlinkError> {
    let [ingress, egress] = HOOKS.map(|hook| netlink.filters(index, hook));
    Ok([ingress?, egress?].concat())
}

fn note_prefix(bridge: &str) -> String {
    format!("{bridge}-shortcut-programs-")
}

fn filter_of(bridge: &str) -> Filter {
    Filter::of_bridge(bridge, FILTER_PRIORITY)
}
