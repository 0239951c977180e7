//! Qdiscs and BPF filters of traffic control (tc-bpf(8)). They stay when their process ends, and
//! removing them only needs `CAP_NET_ADMIN`.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcFilterU32, TcHandle, TcMessage,
    TcOption,
};
use nix::errno::Errno;
use nix::libc;

use crate::link::ignore;
use crate::netlink::{Answer, Netlink, NetlinkError, attributes, text};
use crate::sockaddr::field;

const CLSACT: &str = "clsact";
/// `struct tcmsg`.
const HEADER_LEN: usize = 20;

/// The queueing discipline in which an interface has its filters. It can have only one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterQdisc {
    /// `clsact`, with both hooks.
    Clsact,
    /// `ingress`, which has no hook for packets that leave.
    Ingress,
}

impl FilterQdisc {
    /// Those in the result of [`Netlink::qdiscs`], by the index of their interface.
    pub fn among(qdiscs: &[(u32, String)]) -> BTreeMap<u32, Self> {
        let of = |(index, kind): &(u32, String)| match kind.as_str() {
            CLSACT => Some((*index, Self::Clsact)),
            "ingress" => Some((*index, Self::Ingress)),
            _ => None,
        };
        qdiscs.iter().filter_map(of).collect()
    }
}

/// Where a filter runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Hook {
    /// Before the bridge and netfilter get a packet.
    Ingress = TcHandle::MIN_INGRESS,
    /// Before a packet enters the interface's queue.
    Egress = TcHandle::MIN_EGRESS,
}

/// Identifies a filter within its hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filter {
    /// The lowest runs first.
    pub priority: u16,
    /// Distinguishes filters with one priority.
    pub handle: u32,
}

/// An instruction of classic BPF. A comparison skips `jt` others if it is true, and `jf` otherwise.
#[expect(clippy::cast_possible_truncation, reason = "codes have one byte")]
pub const fn op(code: u32, k: u32, jt: u8, jf: u8) -> libc::sock_filter {
    let code = code as u16;
    libc::sock_filter { code, jt, jf, k }
}

impl Netlink {
    /// The kinds of all qdiscs, each with the index of its interface.
    pub fn qdiscs(&mut self) -> Result<Vec<(u32, String)>, NetlinkError> {
        let message = RouteNetlinkMessage::GetQdisc(TcMessage::default());
        let qdiscs = self.dump(format_args!("list qdiscs"), &message, |answer| {
            let mut attributes = answer.attributes(HEADER_LEN);
            let kind = attributes.find(|(kind, _)| *kind == libc::TCA_KIND);
            let index = number(answer, 4)?;
            Ok(kind.map(|(_, name)| (index, text(name))))
        });
        match qdiscs {
            // The kernel lacks `CONFIG_NET_SCHED`.
            Err(error) if error.errno() == Some(Errno::EOPNOTSUPP) => Ok(Vec::new()),
            qdiscs => qdiscs,
        }
    }

    /// The interfaces that can have filters, by index.
    pub fn filter_qdiscs(&mut self) -> Result<BTreeMap<u32, FilterQdisc>, NetlinkError> {
        Ok(FilterQdisc::among(&self.qdiscs()?))
    }

    /// Gives an interface a `clsact`. Fails if it has a [`FilterQdisc`]. The kernel drops what the
    /// interface should send during this call.
    pub fn add_clsact(&mut self, index: u32) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewQdisc(clsact(index));
        let operation = format_args!("add the qdisc clsact to interface {index}");
        self.request(operation, message, NLM_F_CREATE | NLM_F_EXCL, ignore)
    }

    /// Replaces an interface's qdisc `ingress` by a `clsact` with the same filters. They have to be of
    /// the kind `u32`, like the one of the CNI plugin `bandwidth`.
    pub fn replace_ingress(&mut self, index: u32) -> Result<(), NetlinkError> {
        /// `TCA_U32_CLASSID`, `TCA_U32_SEL` and `TCA_U32_ACT`. The others only describe the state.
        const KEPT: [u16; 3] = [1, 5, 7];
        let message = RouteNetlinkMessage::GetFilter(at(index, Hook::Ingress));
        let operation = format_args!("copy the filters of interface {index}");
        let filters = self.dump(operation, &message, |answer| {
            let attribute = |wanted| {
                let mut all = answer.attributes(HEADER_LEN);
                all.find_map(|(kind, value)| (kind == wanted).then_some(value))
            };
            if attribute(libc::TCA_KIND).map(text).as_deref() != Some(TcFilterU32::KIND) {
                return Err("kind of filter");
            }
            let options = attributes(attribute(libc::TCA_OPTIONS).unwrap_or_default());
            let options = options.filter(|(kind, _)| KEPT.contains(kind));
            let options = options.map(|(kind, value)| DefaultNla::new(kind, value.to_vec()));
            let options: Vec<_> = options.map(TcOption::Other).collect();
            let mut filter = at(index, Hook::Ingress);
            filter.header.info = number(answer, 16)?;
            // The kernel also lists the tables that it has made for the filters.
            let is_filter = !options.is_empty();
            filter.attributes = vec![
                TcAttribute::Kind(TcFilterU32::KIND.to_owned()),
                TcAttribute::Options(options),
            ];
            Ok(is_filter.then_some(filter))
        })?;
        let operation = format_args!("replace the qdisc ingress of interface {index}");
        let mut ingress = clsact(index);
        ingress.attributes.clear();
        self.request(operation, RouteNetlinkMessage::DelQdisc(ingress), 0, ignore)?;
        self.add_clsact(index)?;
        filters.into_iter().try_for_each(|filter| {
            let message = RouteNetlinkMessage::NewFilter(filter);
            self.request(operation, message, NLM_F_CREATE | NLM_F_EXCL, ignore)
        })
    }

    /// Replaces an interface's default root qdisc with `noqueue`. Fails if it was given one before.
    pub fn add_noqueue(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = TcMessage::with_index(index.cast_signed());
        message.header.parent = TcHandle::ROOT;
        message.attributes = vec![TcAttribute::Kind("noqueue".to_owned())];
        let message = RouteNetlinkMessage::NewQdisc(message);
        let operation = format_args!("add the qdisc noqueue to interface {index}");
        self.request(operation, message, NLM_F_CREATE | NLM_F_EXCL, ignore)
    }

    /// Deletes an interface's `clsact` with all filters. Succeeds if the interface is gone.
    pub fn del_clsact(&mut self, index: u32) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::DelQdisc(clsact(index));
        let operation = format_args!("delete the qdisc clsact of interface {index}");
        unless_missing(self.request(operation, message, 0, ignore))
    }

    /// The filters of all kinds at a hook.
    pub fn filters(&mut self, index: u32, hook: Hook) -> Result<Vec<Filter>, NetlinkError> {
        let message = RouteNetlinkMessage::GetFilter(at(index, hook));
        let operation = format_args!("list the filters of interface {index}");
        self.dump(operation, &message, |answer| {
            let (handle, info) = (number(answer, 8)?, number(answer, 16)?);
            let priority = (info >> 16) as u16;
            // Handle 0 stands for all filters of the priority.
            Ok((handle != 0).then_some(Filter { priority, handle }))
        })
    }

    /// Adds or replaces a filter. The program's result is the verdict (`direct-action`).
    pub fn set_filter(
        &mut self,
        at: (u32, Hook),
        filter: Filter,
        (name, program): (&str, BorrowedFd<'_>),
    ) -> Result<(), NetlinkError> {
        let program = [
            TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
            TcFilterBpfOption::ProgName(name.to_owned()),
        ];
        self.set_program(at, filter, program)
    }

    /// Like [`Self::set_filter`], with classic BPF, which needs no `CAP_BPF`.
    pub fn set_classic_filter(
        &mut self,
        at: (u32, Hook),
        filter: Filter,
        program: &[libc::sock_filter],
    ) -> Result<(), NetlinkError> {
        const TCA_BPF_OPS_LEN: u16 = 4;
        const TCA_BPF_OPS: u16 = 5;
        // The kernel refuses more than 4,096.
        let count = u16::try_from(program.len()).unwrap_or(u16::MAX);
        let bytes = program.iter().flat_map(|op| {
            [
                &op.code.to_ne_bytes()[..],
                &[op.jt, op.jf],
                &op.k.to_ne_bytes(),
            ]
            .concat()
        });
        let program = [
            DefaultNla::new(TCA_BPF_OPS_LEN, count.to_ne_bytes().into()),
            DefaultNla::new(TCA_BPF_OPS, bytes.collect()),
        ];
        self.set_program(at, filter, program.map(TcFilterBpfOption::Other))
    }

    fn set_program(
        &mut self,
        (index, hook): (u32, Hook),
        filter: Filter,
        program: [TcFilterBpfOption; 2],
    ) -> Result<(), NetlinkError> {
        let mut message = filter.message(index, hook);
        let flags = TcFilterBpfOption::Flags(TcBpfFlags::DirectAction);
        let options = program.into_iter().chain([flags]).map(TcOption::Bpf);
        let options = TcAttribute::Options(options.collect());
        message.attributes.push(options);
        let message = RouteNetlinkMessage::NewFilter(message);
        let operation = format_args!("add a BPF filter to interface {index}");
        self.request(operation, message, NLM_F_CREATE | NLM_F_REPLACE, ignore)
    }

    /// Deletes a filter from both hooks. Succeeds if it or the interface is gone.
    pub fn del_filters(&mut self, index: u32, filter: Filter) -> Result<(), NetlinkError> {
        for hook in [Hook::Ingress, Hook::Egress] {
            // The kernel's error for an empty hook is EINVAL.
            if self.filters(index, hook)?.contains(&filter) {
                let message = RouteNetlinkMessage::DelFilter(filter.message(index, hook));
                let operation = format_args!("delete a BPF filter of interface {index}");
                unless_missing(self.request(operation, message, 0, ignore))?;
            }
        }
        Ok(())
    }
}

impl Filter {
    /// Networks can share an interface, so the handle is a hash of the bridge's name (FNV-1a).
    pub fn of_bridge(bridge: &str, priority: u16) -> Self {
        let hash = bridge.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
        let handle = hash.max(1);
        Self { priority, handle }
    }

    fn message(self, index: u32, hook: Hook) -> TcMessage {
        /// `ETH_P_ALL`.
        const ALL_PROTOCOLS: u16 = 3;
        let mut message = at(index, hook);
        message.header.handle = self.handle.into();
        message.header.info = u32::from(self.priority) << 16 | u32::from(ALL_PROTOCOLS.to_be());
        message.attributes = vec![TcAttribute::Kind(TcFilterBpf::KIND.to_owned())];
        message
    }
}

fn unless_missing(result: Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    match result {
        Err(error) if error.is_missing() => Ok(()),
        result => result,
    }
}

fn at(index: u32, hook: Hook) -> TcMessage {
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.parent = TcHandle::new(TcHandle::CLSACT.major, hook as u16);
    message
}

fn clsact(index: u32) -> TcMessage {
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.parent = TcHandle::CLSACT;
    message.header.handle = TcHandle::new(TcHandle::CLSACT.major, 0);
    message.attributes = vec![TcAttribute::Kind(CLSACT.to_owned())];
    message
}

/// A field of `struct tcmsg`.
fn number(answer: &Answer<'_>, offset: usize) -> Result<u32, &'static str> {
    let bytes = field(answer.payload, offset).ok_or("tcmsg")?;
    Ok(u32::from_ne_bytes(bytes))
}
