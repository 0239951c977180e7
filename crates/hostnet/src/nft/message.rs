//! Encodes nfnetlink messages (linux/netlink.h, linux/netfilter/nfnetlink.h). Headers use host byte
//! order, and integers in attributes network byte order.

/// `NFNL_SUBSYS_NFTABLES`.
const SUBSYSTEM: u16 = 10;
/// `NFNL_MSG_BATCH_BEGIN` and `NFNL_MSG_BATCH_END`.
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
/// `NLA_F_NESTED`.
pub(super) const NESTED: u16 = 1 << 15;
/// `struct nlmsghdr` and `struct nfgenmsg`.
pub(super) const HEADERS: usize = 20;
/// Offsets of the flags and the sequence number in `struct nlmsghdr`.
const FLAGS_AT: usize = 6;
const SEQUENCE_AT: usize = 8;

/// The type of a message: the subsystem, and its number there (`enum nf_tables_msg_types` and
/// others).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum Kind {
    NewConnection = 0x0100,
    GetConnection = 0x0101,
    DelConnection = 0x0102,
    QueuedPacket = 0x0300,
    ConfigureQueue = 0x0302,
    QueueVerdicts = 0x0303,
    LoggedPacket = 0x0400,
    ConfigureLog = 0x0401,
    DestroyIpSet = 0x0603,
    ListIpSets = 0x0607,
    NewTable = 0x0a00,
    GetTable = 0x0a01,
    DelTable = 0x0a02,
    NewChain = 0x0a03,
    GetChain = 0x0a04,
    DelChain = 0x0a05,
    NewRule = 0x0a06,
    GetRule = 0x0a07,
    DelRule = 0x0a08,
    NewSet = 0x0a09,
    GetSet = 0x0a0a,
    DelSet = 0x0a0b,
    NewSetElem = 0x0a0c,
    GetSetElem = 0x0a0d,
    DelSetElem = 0x0a0e,
    GetGen = 0x0a10,
    Traced = 0x0a11,
    NewObj = 0x0a12,
    GetObj = 0x0a13,
    DelObj = 0x0a14,
}

/// Builds a sequence of messages.
#[derive(Debug, Default)]
pub(super) struct Messages {
    pub(super) bytes: Vec<u8>,
    /// Offset of the last message added with [`Self::add`].
    last: usize,
    sequence: u32,
}

impl Messages {
    /// Starts with this sequence number.
    pub(super) fn starting_at(sequence: u32) -> Self {
        Self {
            sequence,
            ..Self::default()
        }
    }

    /// Sequence number of the last message.
    pub(super) const fn sequence(&self) -> u32 {
        self.sequence.wrapping_sub(1)
    }

    pub(super) fn begin_batch(&mut self) {
        self.header(BATCH_BEGIN, 0, 0, SUBSYSTEM, |_| ());
    }

    /// Requests an acknowledgement of the last message. Returns its sequence number.
    pub(super) fn acknowledge(&mut self, ack: u16) -> u32 {
        let at = self.last + FLAGS_AT;
        let flags = u16::from_ne_bytes([self.bytes[at], self.bytes[at + 1]]) | ack;
        self.bytes[at..at + 2].copy_from_slice(&flags.to_ne_bytes());
        self.sequence()
    }

    /// Without this message, the kernel checks the batch and then undoes it, as for `nft --check`.
    pub(super) fn end_batch(&mut self) {
        self.header(BATCH_END, 0, 0, SUBSYSTEM, |_| ());
    }

    /// Adds a message for an address family.
    pub(super) fn add(
        &mut self,
        kind: Kind,
        flags: u16,
        family: u8,
        attributes: impl FnOnce(&mut Attributes<'_>),
    ) {
        self.last = self.bytes.len();
        self.header(kind as u16, flags, family, 0, attributes);
    }

    /// The bytes of each message.
    pub(super) fn each(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let len = u32::from_ne_bytes(*rest.first_chunk()?);
            rest.split_off(..usize::try_from(len).ok()?)
        })
    }

    /// Adds a message from [`Self::each`], with the next sequence number.
    pub(super) fn append(&mut self, message: &[u8]) {
        self.last = self.bytes.len();
        self.bytes.extend(message);
        self.bytes[self.last + SEQUENCE_AT..][..4].copy_from_slice(&self.sequence.to_ne_bytes());
        self.sequence = self.sequence.wrapping_add(1);
    }

    /// Adds a message with a resource ID (`struct nfgenmsg`).
    pub(super) fn header(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        attributes: impl FnOnce(&mut Attributes<'_>),
    ) {
        let start = self.bytes.len();
        // All messages have the flag NLM_F_REQUEST.
        self.bytes.extend([0; 4]);
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes.extend((flags | 1).to_ne_bytes());
        self.bytes.extend(self.sequence.to_ne_bytes());
        self.bytes.extend([0; 4]);
        self.bytes.extend([family, 0]);
        self.bytes.extend(resource.to_be_bytes());
        attributes(&mut Attributes(&mut self.bytes));
        let length = u32::try_from(self.bytes.len() - start).unwrap_or(u32::MAX);
        self.bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
        self.sequence = self.sequence.wrapping_add(1);
    }
}

/// Builds the attributes of a message or a nested attribute.
pub(super) struct Attributes<'a>(&'a mut Vec<u8>);

impl Attributes<'_> {
    pub(super) fn bytes(&mut self, kind: u16, value: &[u8]) {
        self.attribute(kind, |attributes| attributes.0.extend(value));
    }

    /// Adds a string with a terminating zero.
    pub(super) fn text(&mut self, kind: u16, value: &str) {
        self.attribute(kind, |attributes| {
            attributes.0.extend(value.as_bytes());
            attributes.0.push(0);
        });
    }

    pub(super) fn be32(&mut self, kind: u16, value: u32) {
        self.bytes(kind, &value.to_be_bytes());
    }

    pub(super) fn millis(&mut self, kind: u16, time: std::time::Duration) {
        self.be64(kind, time.as_millis().try_into().unwrap_or(u64::MAX));
    }

    pub(super) fn be64(&mut self, kind: u16, value: u64) {
        self.bytes(kind, &value.to_be_bytes());
    }

    pub(super) fn nest(&mut self, kind: u16, inside: impl FnOnce(&mut Attributes<'_>)) {
        self.attribute(kind | NESTED, inside);
    }

    fn attribute(&mut self, kind: u16, inside: impl FnOnce(&mut Attributes<'_>)) {
        let start = self.0.len();
        self.0.extend([0; 2]);
        self.0.extend(kind.to_ne_bytes());
        inside(&mut Attributes(self.0));
        let length = u16::try_from(self.0.len() - start).unwrap_or(u16::MAX);
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }
}

/// Builds attributes without a message.
pub(super) fn attributes(build: impl FnOnce(&mut Attributes<'_>)) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    build(&mut Attributes(&mut bytes));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_have_a_length_and_padding() {
        let bytes = attributes(|a| {
            a.text(1, "ab");
            a.nest(4, |a| a.be32(2, 7));
        });
        let n = u16::to_ne_bytes;
        let expected = [
            &n(7)[..],
            &n(1),
            b"ab\0\0",
            &n(12),
            &n(4 | NESTED),
            &n(8),
            &n(2),
            &[0, 0, 0, 7],
        ]
        .concat();
        assert_eq!(bytes, expected);
    }

    #[test]
    fn a_batch_is_framed_and_its_last_message_acknowledged() {
        let mut messages = Messages::starting_at(9);
        messages.begin_batch();
        messages.add(Kind::NewTable, 0x400, 7, |a| a.text(1, "t"));
        assert_eq!(messages.acknowledge(4), 10);
        messages.end_batch();
        let kinds: Vec<_> = [0, 20, 48]
            .map(|at: usize| u16::from_ne_bytes([messages.bytes[at + 4], messages.bytes[at + 5]]))
            .to_vec();
        assert_eq!(kinds, [0x10, 0x0a00, 0x11]);
        assert_eq!(messages.bytes[20 + 6..20 + 8], (0x405u16).to_ne_bytes());
        assert_eq!(messages.bytes[48 + 18..48 + 20], [0, 10]);
    }
}
