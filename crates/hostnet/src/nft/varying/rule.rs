//! Runs the expressions of a rule on what is known of a packet (linux/netfilter/nf_tables.h).
//! The numbers of an expression's attributes are those of its `enum nft_*_attributes` there.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use super::{Table, verdict};
use crate::netlink::{attributes, text};
use crate::nft::NftError;
use crate::nft::forward::be32;
use crate::nft::rule::DATA_VALUE;
use crate::nft::socket::attribute;
use crate::steady::extensions::{ESTABLISHED, UNTRACKED, add_match, add_target};
use crate::steady::packet::Byte;
use crate::steady::{Effect, Packet, Test, Verdict};

/// Bytes of all registers.
const REGISTERS: usize = 64;
/// The longest value of `meta`, `ct`, `fib` and `rt`.
const LONGEST: usize = 16;
/// What a rule's name says about a comparison or a change that varies.
const FIELD: &str = "a field that varies";

struct Run<'a, 't> {
    table: &'a mut Table<'t>,
    packet: &'a Packet,
    registers: [Byte; REGISTERS],
    /// Whether the rule has a counter and does nothing else, so far.
    only_counts: Option<bool>,
    error: Option<NftError>,
}

/// The attributes of an expression.
#[derive(Clone, Copy)]
struct Data<'a>(&'a [u8]);

pub(super) fn effect(
    table: &mut Table<'_>,
    expressions: &[u8],
    packet: &Packet,
) -> Result<Effect<String>, NftError> {
    let mut run = Run {
        table,
        packet,
        registers: [Byte::VARIES; _],
        only_counts: None,
        error: None,
    };
    let effect = Effect::of(|effect| {
        for (_, expression) in attributes(expressions) {
            let name = attribute(expression, 1).map(text).unwrap_or_default();
            let data = Data(attribute(expression, 2).unwrap_or_default());
            match run.add(effect, &name, data) {
                Some(flow) => flow?,
                None => {
                    effect.unknown(&name);
                    run.registers = [Byte::VARIES; _];
                }
            }
        }
        if run.only_counts == Some(true) {
            effect.vary("counter");
        }
        ControlFlow::Continue(())
    });
    run.error.map_or(Ok(effect), Err)
}

impl<'a> Data<'a> {
    fn number(self, kind: u16) -> Option<u32> {
        be32(attribute(self.0, kind)?)
    }

    fn size(self, kind: u16) -> Option<usize> {
        self.number(kind).map(|size| size as usize)
    }

    fn text(self, kind: u16) -> Option<String> {
        attribute(self.0, kind).map(text)
    }

    fn value(self, kind: u16) -> Option<&'a [u8]> {
        attribute(attribute(self.0, kind)?, DATA_VALUE)
    }

    /// The offset of a register. Those from 8 on have four bytes.
    fn register(self, kind: u16) -> Option<usize> {
        match self.size(kind)? {
            number @ 1..=4 => Some((number - 1) * 16),
            number => Some(number.checked_sub(8)? * 4),
        }
    }
}

impl Run<'_, '_> {
    fn get(&self, at: Option<usize>, len: usize) -> Option<Vec<Byte>> {
        Some(self.registers.get(at?..)?.get(..len)?.to_vec())
    }

    /// The kernel fills the last register with zeros.
    fn set(&mut self, at: Option<usize>, mut bytes: Vec<Byte>) -> Option<()> {
        bytes.resize(bytes.len().next_multiple_of(4), Byte::exactly(0));
        let to = self.registers.get_mut(at?..)?.iter_mut();
        to.zip(bytes).for_each(|(to, byte)| *to = byte);
        Some(())
    }

    fn change(&mut self, effect: &mut Effect<String>, is_steady: bool) {
        self.only_counts = Some(false);
        match is_steady {
            true => effect.act(),
            false => effect.vary(FIELD),
        }
    }

    /// `None` if the expression is unknown.
    fn add(
        &mut self,
        effect: &mut Effect<String>,
        name: &str,
        data: Data<'_>,
    ) -> Option<ControlFlow<()>> {
        let is_steady = |bytes: &[Byte]| bytes.iter().all(|byte| byte.varies == 0);
        match name {
            "payload" => self.payload(effect, data)?,
            "meta" | "ct" => match data.register(if name == "ct" { 4 } else { 3 }) {
                // All but `nftrace`, which reports packets.
                Some(_) if name == "meta" && data.number(2)? == 12 => effect.vary("nftrace"),
                from @ Some(_) => self.change(effect, is_steady(&self.get(from, 4)?)),
                None if name == "ct" => self.set(data.register(1), self.ct(data.number(2)?))?,
                None => self.set(data.register(1), self.meta(data.number(2)?))?,
            },
            "fib" | "rt" => self.set(data.register(1), vec![Byte::STEADY; LONGEST])?,
            // A load from an extension header of IPv6, or the question whether it exists.
            "exthdr" if data.number(6).unwrap_or(0) == 0 => match data.number(5).unwrap_or(0) {
                0 => return Some(effect.test(Test::No, name)),
                _ => self.set(data.register(1), Byte::all(&[0]))?,
            },
            "immediate" if data.number(1)? == 0 => {
                return Some(effect.end([verdict(attribute(data.0, 2)?)?]));
            }
            "immediate" => self.set(data.register(1), Byte::all(data.value(2)?))?,
            "bitwise" if data.number(6).unwrap_or(0) == 0 => {
                let bytes = self.get(data.register(1), data.size(3)?)?.into_iter();
                let bytes = bytes.zip(data.value(4)?).zip(data.value(5)?);
                let bytes = bytes.map(|((byte, mask), xor)| byte.masked(*mask, *xor));
                self.set(data.register(2), bytes.collect())?;
            }
            "byteorder" => {
                let mut bytes = self.get(data.register(1), data.size(4)?)?;
                if cfg!(target_endian = "little") {
                    let size = data.size(5)?.max(1);
                    bytes.chunks_mut(size).for_each(<[Byte]>::reverse);
                }
                self.set(data.register(2), bytes)?;
            }
            "cmp" | "range" => return Some(effect.test(self.compare(name, data)?, FIELD)),
            "lookup" => return self.lookup(effect, data),
            "counter" => drop(self.only_counts.get_or_insert(true)),
            "notrack" => self.change(effect, true),
            "reject" => return Some(effect.end([Verdict::Drop])),
            "connlimit" | "dynset" | "limit" | "log" | "objref" | "quota" => effect.vary(name),
            "match" => {
                let extension = (&*data.text(1)?, data.number(2)?, attribute(data.0, 3)?);
                return Some(add_match(effect, extension, self.packet));
            }
            "target" => {
                self.only_counts = Some(false);
                return Some(add_target(effect, &data.text(1)?));
            }
            _ => return None,
        }
        Some(ControlFlow::Continue(()))
    }

    fn payload(&mut self, effect: &mut Effect<String>, data: Data<'_>) -> Option<()> {
        let (base, offset, len) = (data.number(2)?, data.size(3)?, data.size(4)?);
        let byte = |at| match (base, at) {
            (0, 0..12) => Byte::STEADY,
            (0, 12 | 13) => Byte::exactly(self.ethertype()[at - 12]),
            (1, _) => self.packet.network(at),
            (2, _) => self.packet.transport(at),
            _ => Byte::VARIES,
        };
        let field: Vec<_> = (offset..).take(len.min(REGISTERS)).map(byte).collect();
        if data.register(5).is_none() {
            return self.set(data.register(1), field);
        }
        // The change may only replace bits that are steady, as those of DSCP.
        let written = self.get(data.register(5), len)?;
        let keeps = |(old, new): (&Byte, Byte)| {
            old.varies == new.varies && new.masked(old.known, 0) == old.masked(old.known, 0)
        };
        self.change(effect, field.iter().zip(written).all(keeps));
        Some(())
    }

    const fn ethertype(&self) -> [u8; 2] {
        u16::to_be_bytes(if self.packet.is_ipv6 { 0x86dd } else { 0x0800 })
    }

    /// `enum nft_meta_keys`.
    fn meta(&self, key: u32) -> Vec<Byte> {
        let packet = self.packet;
        match key {
            1 => Byte::all(&self.ethertype()),
            4 | 5 => match &packet.interfaces[key as usize - 4] {
                Some(interface) => Byte::all(&interface.index.to_ne_bytes()),
                None => vec![Byte::STEADY; 4],
            },
            6 | 7 => packet.name(key as usize - 6),
            15 => Byte::all(&[if packet.is_ipv6 { 10 } else { 2 }]),
            16 => Byte::all(&[packet.protocol]),
            17 | 18 => Byte::name(packet.bridge.as_ref()),
            // Priority and mark, types and groups of interfaces, the packet's type, IPsec.
            2 | 3 | 8 | 9 | 19 | 21 | 22 | 25 => vec![Byte::STEADY; 4],
            // The kinds of interfaces.
            26 | 27 => vec![Byte::STEADY; LONGEST],
            _ => vec![Byte::VARIES; LONGEST],
        }
    }

    /// `enum nft_ct_keys`.
    fn ct(&self, key: u32) -> Vec<Byte> {
        let state = self.packet.tunnel.map_or(ESTABLISHED, |_| UNTRACKED);
        match key {
            0 if self.packet.has_state => Byte::all(&u32::from(state).to_ne_bytes()),
            // Not the expiry and the counters.
            0..=4 | 6..=13 | 17..=23 => vec![Byte::STEADY; LONGEST],
            _ => vec![Byte::VARIES; LONGEST],
        }
    }

    fn compare(&self, name: &str, data: Data<'_>) -> Option<Test> {
        let (operator, value) = (data.number(2)?, data.value(3)?);
        let bytes = self.get(data.register(1), value.len())?;
        let order = |is: fn(Ordering) -> bool| Test::of(&bytes, |own| is(own.cmp(value)));
        Some(match (name, operator) {
            ("range", _) => {
                let range = value..=data.value(4)?;
                Test::of(&bytes, |own| range.contains(&own)).inverted(operator == 1)
            }
            (_, 0 | 1) => Test::equal(&bytes, value).inverted(operator == 1),
            (_, 2) => order(Ordering::is_lt),
            (_, 3) => order(Ordering::is_le),
            (_, 4) => order(Ordering::is_gt),
            _ => order(Ordering::is_ge),
        })
    }

    fn lookup(&mut self, effect: &mut Effect<String>, data: Data<'_>) -> Option<ControlFlow<()>> {
        let name = data.text(1)?;
        self.error = self.error.take().or(self.table.read_sets().err());
        let set = self.table.sets.get(&name)?;
        let key = self.get(data.register(2), set.key_len)?;
        let mut is_in = Test::of(&key, |_| true);
        // A blocklist may have a million addresses, and none of them decides.
        let needs_elements = is_in == Test::Yes || set.has_own_elements;
        if needs_elements {
            self.error = self.error.take().or(self.table.read_elements(&name).err());
        }
        let set = self.table.sets.get(&name)?;
        let mut verdicts = set.verdicts.clone();
        is_in = is_in & Test::Maybe;
        if let Some(exact) = set.exact.as_ref().filter(|_| needs_elements) {
            let tests = exact.iter().map(|(it, to)| (Test::equal(&key, it), to));
            let possible: Vec<_> = tests.filter(|(test, _)| *test != Test::No).collect();
            is_in = possible.iter().fold(Test::No, |any, it| any.or(it.0));
            verdicts = possible.into_iter().filter_map(|it| it.1.clone()).collect();
        }
        if set.has_state && is_in != Test::No {
            effect.vary("a set that can count or limit");
        }
        let value = if is_in == Test::Varies {
            Byte::VARIES
        } else {
            Byte::STEADY
        };
        let value = vec![value; set.value_len];
        let is_inverted = data.number(5).unwrap_or(0) & 1 != 0;
        if effect.test(is_in.inverted(is_inverted), FIELD).is_break() {
            return Some(ControlFlow::Break(()));
        }
        match data.number(3) {
            Some(0) => return Some(effect.end(verdicts)),
            Some(_) => self.set(data.register(3), value)?,
            None => {}
        }
        Some(ControlFlow::Continue(()))
    }
}
