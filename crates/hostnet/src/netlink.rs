//! A netlink route socket (rtnetlink(7)), which handles one request at a time.
//!
//! Requests are built with the types of `netlink-packet-route`. Replies are parsed by hand, and
//! only the needed attributes are read. So a reply stays readable if a newer kernel adds or extends
//! other attributes, and parsing is fast enough for CNI calls.

pub(crate) mod socket;

use std::fmt;
use std::io;
use std::time::Duration;

use netlink_packet_core::{
    Emitable as _, EncodeError, NLM_F_ACK, NLM_F_ACK_TLVS, NLM_F_CAPPED, NLM_F_DUMP,
    NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NlaBuffer,
};
use netlink_packet_route::RouteNetlinkMessage;
use nix::errno::Errno;
use nix::libc;

use self::socket::{Fault, Socket};
use crate::Resource;
use crate::netns::{NetNs, NetNsError};
use crate::sockaddr::field;

/// A netlink route socket in the namespace of the thread that opened it.
#[derive(Debug)]
pub struct Netlink {
    pub(crate) socket: Socket,
    /// Sequence number of the last request, which is repeated in its replies.
    sequence: u32,
    request: Vec<u8>,
}

/// The reason why a netlink request failed.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The socket could not be opened.
    #[error("open a netlink socket")]
    Open {
        /// The system error.
        source: io::Error,
    },
    /// The namespace could not be entered.
    #[error(transparent)]
    NetNs(#[from] NetNsError),
    /// The kernel rejected the request. Includes its extended acknowledgement, if any.
    #[error("{operation}: {}{}{}", errno.desc(), Detail(detail.as_deref()), Remedy(*errno))]
    Refused {
        /// The operation and its object, such as "add veth vw1234".
        operation: String,
        /// The error number.
        errno: Errno,
        /// The kernel's message, if any.
        detail: Option<String>,
    },
    /// The kernel did not reply in time.
    #[error("{operation}: no reply from the kernel within {} s", TIMEOUT.as_secs())]
    Timeout {
        /// The operation and its object.
        operation: String,
    },
    /// Sending or receiving failed.
    #[error("{operation}: netlink socket failed")]
    Io {
        /// The operation and its object.
        operation: String,
        /// The system error.
        source: io::Error,
    },
    /// The request cannot be encoded.
    #[error("{operation}: invalid request")]
    Encode {
        /// The operation and its object.
        operation: String,
        /// The invalid part.
        source: EncodeError,
    },
    /// The reply is invalid.
    #[error("{operation}: invalid reply from the kernel ({field})")]
    Malformed {
        /// The operation and its object.
        operation: String,
        /// The invalid or missing part.
        field: &'static str,
    },
    /// The name is not valid for an interface.
    #[error("invalid interface name {name:?}: use 1 to 15 bytes without '/', ':' and white space")]
    BadName {
        /// The given name.
        name: String,
    },
}

impl NetlinkError {
    /// The kernel's error number, if it rejected the request.
    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { errno, .. } => Some(*errno),
            _ => None,
        }
    }

    /// Whether the object already exists.
    pub fn is_exists(&self) -> bool {
        self.errno() == Some(Errno::EEXIST)
    }

    /// Whether the object or its interface does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(
            self.errno(),
            Some(Errno::ENODEV | Errno::ENOENT | Errno::ESRCH | Errno::EADDRNOTAVAIL)
        )
    }
}

impl Netlink {
    /// Opens a socket in the calling thread's namespace.
    pub fn open() -> Result<Self, NetlinkError> {
        let opened = Resource::Netlink.open();
        Self::from_socket(opened.map_err(|source| NetlinkError::Open { source })?)
    }

    /// Uses a new [`Resource::Netlink`].
    pub fn from_socket(new: std::os::fd::OwnedFd) -> Result<Self, NetlinkError> {
        let open = || {
            let socket = Socket::for_requests(new)?;
            socket.set_strict()?;
            Ok(socket)
        };
        let socket = open().map_err(|source| NetlinkError::Open { source })?;
        Ok(Self {
            socket,
            sequence: 0,
            request: Vec::new(),
        })
    }

    /// Opens a socket in another namespace. The calling thread stays in its own.
    pub fn open_in(ns: &NetNs) -> Result<Self, NetlinkError> {
        ns.run(Self::open)?
    }

    /// Sends a request to change or get an object. Calls `each` for every reply before the
    /// acknowledgement.
    pub(crate) fn request(
        &mut self,
        operation: fmt::Arguments<'_>,
        message: RouteNetlinkMessage,
        flags: u16,
        mut each: impl FnMut(&Answer<'_>) -> Result<(), &'static str>,
    ) -> Result<(), NetlinkError> {
        self.exchange(operation, message, flags | NLM_F_ACK, &mut each)
            .map(drop)
    }

    /// Lists objects. `each` parses a reply and returns `None` to skip it. Repeats the request if
    /// the kernel's list changed meanwhile.
    pub(crate) fn dump<T>(
        &mut self,
        operation: fmt::Arguments<'_>,
        message: &RouteNetlinkMessage,
        mut each: impl FnMut(&Answer<'_>) -> Result<Option<T>, &'static str>,
    ) -> Result<Vec<T>, NetlinkError> {
        let mut found = Vec::new();
        for _ in 0..DUMP_ATTEMPTS {
            found.clear();
            let mut take = |answer: &Answer<'_>| {
                found.extend(each(answer)?);
                Ok(())
            };
            if self.exchange(operation, message.clone(), NLM_F_DUMP, &mut take)? {
                return Ok(found);
            }
        }
        // The list changes constantly. Return the last result.
        Ok(found)
    }

    /// Sends a request and reads the replies up to the acknowledgement or the end of the dump.
    /// Returns whether a dump was consistent.
    fn exchange(
        &mut self,
        operation: fmt::Arguments<'_>,
        message: RouteNetlinkMessage,
        flags: u16,
        each: &mut dyn FnMut(&Answer<'_>) -> Result<(), &'static str>,
    ) -> Result<bool, NetlinkError> {
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::WouldBlock => NetlinkError::Timeout {
                operation: operation.to_string(),
            },
            _ => NetlinkError::Io {
                operation: operation.to_string(),
                source,
            },
        };
        let malformed = |field| NetlinkError::Malformed {
            operation: operation.to_string(),
            field,
        };
        self.sequence = self.sequence.wrapping_add(1);
        let header = NetlinkHeader::new(NLM_F_REQUEST | flags, self.sequence, 0);
        self.request.clear();
        NetlinkMessage::new(header, message.into())
            .emit(&mut self.request)
            .map_err(|source| NetlinkError::Encode {
                operation: operation.to_string(),
                source,
            })?;

        let mut consistent = true;
        let outcome = self.socket.exchange(&self.request, |answer| {
            // A late reply to a request that timed out.
            if answer.sequence != self.sequence {
                return None;
            }
            consistent &= !answer.is_interrupted();
            match answer.kind {
                NLMSG_ERROR | NLMSG_DONE => Some(match answer.code() {
                    None => Err(malformed("error code")),
                    Some(0) => Ok(consistent),
                    Some(code) => Err(NetlinkError::Refused {
                        operation: operation.to_string(),
                        errno: Errno::from_raw(-code),
                        detail: answer.detail(),
                    }),
                }),
                NLMSG_NOOP => None,
                NLMSG_OVERRUN => Some(Err(malformed("overrun"))),
                _ => each(answer).err().map(|field| Err(malformed(field))),
            }
        });
        outcome.map_err(|fault| match fault {
            Fault::Io(source) => failed(source),
            Fault::Malformed(field) => malformed(field),
        })?
    }
}

/// One message of a reply.
pub(crate) struct Answer<'a> {
    /// `RTM_*` or `NLMSG_*`.
    pub(crate) kind: u16,
    flags: u16,
    /// Sequence number of the request.
    pub(crate) sequence: u32,
    /// Length in bytes, without padding.
    len: usize,
    /// The bytes after the header.
    pub(crate) payload: &'a [u8],
}

impl<'a> Answer<'a> {
    /// Parses the first message in a buffer (`struct nlmsghdr`, host byte order).
    fn first(bytes: &'a [u8]) -> Option<Self> {
        let len = usize::try_from(u32::from_ne_bytes(field(bytes, 0)?)).ok()?;
        Some(Self {
            kind: u16::from_ne_bytes(field(bytes, 4)?),
            flags: u16::from_ne_bytes(field(bytes, 6)?),
            sequence: u32::from_ne_bytes(field(bytes, 8)?),
            len,
            payload: bytes.get(HEADER_LEN..len)?,
        })
    }

    /// The attributes after a fixed header of `header` bytes, as type and value.
    pub(crate) fn attributes(
        &self,
        header: usize,
    ) -> impl Iterator<Item = (u16, &'a [u8])> + use<'a> {
        attributes(self.payload.get(header..).unwrap_or_default())
    }

    /// Whether the list changed during the dump.
    pub(crate) const fn is_interrupted(&self) -> bool {
        self.flags & NLM_F_DUMP_INTR != 0
    }

    /// Zero or a negative error number. `NLMSG_DONE` may have none.
    pub(crate) fn code(&self) -> Option<i32> {
        match field(self.payload, 0) {
            Some(code) => Some(i32::from_ne_bytes(code)),
            None => (self.kind == NLMSG_DONE).then_some(0),
        }
    }

    /// The message of an extended acknowledgement (`NLMSGERR_ATTR_MSG` in linux/netlink.h).
    fn detail(&self) -> Option<String> {
        if self.flags & NLM_F_ACK_TLVS == 0 {
            return None;
        }
        let skipped = match self.kind {
            NLMSG_DONE => 4,
            // Skip the header of the request, and its rest unless it was omitted.
            _ if self.flags & NLM_F_CAPPED != 0 => 4 + HEADER_LEN,
            _ => 4 + usize::try_from(u32::from_ne_bytes(field(self.payload, 4)?)).ok()?,
        };
        let rest = self.payload.get(skipped.next_multiple_of(ALIGN)..)?;
        attributes(rest)
            .find(|(kind, _)| *kind == ATTR_MSG)
            .map(|(_, value)| text(value))
    }
}

/// Parses attributes to type and value. Stops at the first truncated one.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        // An error would allocate.
        if bytes.is_empty() {
            return None;
        }
        let attribute = NlaBuffer::new(bytes).ok()?;
        let next = usize::from(attribute.length()).next_multiple_of(ALIGN);
        bytes = bytes.get(next..).unwrap_or_default();
        Some((attribute.kind_bare(), attribute.value()))
    })
}

/// Converts a NUL-terminated string.
pub(crate) fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

/// Converts an integer in host byte order. Returns `None` if the value is too short.
pub(crate) fn int(value: &[u8]) -> Option<u32> {
    field(value, 0).map(u32::from_ne_bytes)
}

/// Checks an interface name like the kernel's `dev_valid_name`, to give a clearer error.
pub(crate) fn check_name(name: &str) -> Result<(), NetlinkError> {
    let good = (1..libc::IFNAMSIZ).contains(&name.len())
        && name != "."
        && name != ".."
        && !name.contains(|c: char| c == '/' || c == ':' || c == '\0' || c.is_whitespace());
    if good {
        Ok(())
    } else {
        Err(NetlinkError::BadName {
            name: name.to_owned(),
        })
    }
}

/// Timeout of a request. The kernel usually replies at once, but on a busy node it can wait for its
/// lock for seconds.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of attempts for a consistent dump.
const DUMP_ATTEMPTS: usize = 5;

const HEADER_LEN: usize = NetlinkHeader::LEN;
/// Of messages and attributes.
const ALIGN: usize = 4;
const NLMSG_NOOP: u16 = 1;
pub(crate) const NLMSG_ERROR: u16 = 2;
pub(crate) const NLMSG_DONE: u16 = 3;
const NLMSG_OVERRUN: u16 = 4;
const ATTR_MSG: u16 = 1;

/// Formats the kernel's message in parentheses, if any.
struct Detail<'a>(Option<&'a str>);

impl fmt::Display for Detail<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |text| write!(f, " ({text})"))
    }
}

/// Formats the remedy for an error, if it is known.
struct Remedy(Errno);

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Errno::EPERM => f.write_str(": this needs CAP_NET_ADMIN in the namespace"),
            Errno::EXFULL => write!(
                f,
                ": a Linux bridge has at most {} ports. Use another node or an additional network",
                crate::link::BRIDGE_PORTS
            ),
            _ => Ok(()),
        }
    }
}
