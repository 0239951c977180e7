//! Loads the addresses and ports of a connection's client and server.

use hostnet::nft::{Base, Expr, Register, Tracked};

use super::tracked;
use crate::rules::{IpFamily, Side};

/// One end of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

/// How a rule tells the client from the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Roles {
    /// The client's packet has created the conntrack entry.
    Tracked,
    /// The same, with the server's address and port before translation.
    Asked,
    /// The server's packet has created it.
    Mirrored,
    /// The client has sent this packet, which needs no entry.
    FromClient,
    /// The server has sent it.
    FromServer,
}

impl Roles {
    pub(super) fn address(self, family: IpFamily, end: End, to: Register) -> Expr {
        match (self.uses_entry(), self.side(end)) {
            (true, Side::Source) => tracked(Tracked::Client(family.field()), to),
            (true, Side::Destination) if self == Self::Asked => {
                tracked(Tracked::Asked(family.field()), to)
            }
            (true, Side::Destination) => tracked(Tracked::Server(family.field()), to),
            (false, side) => payload(Base::Network, family.place(side), to),
        }
    }

    pub(super) const fn port(self, end: End, to: Register) -> Expr {
        match (self.uses_entry(), self.side(end)) {
            (true, Side::Source) => tracked(Tracked::ClientPort, to),
            (true, Side::Destination) if matches!(self, Self::Asked) => {
                tracked(Tracked::AskedPort, to)
            }
            (true, Side::Destination) => tracked(Tracked::ServerPort, to),
            (false, Side::Source) => payload(Base::Transport, (0, 2), to),
            (false, Side::Destination) => payload(Base::Transport, (2, 2), to),
        }
    }

    pub(super) const fn protocol(self, to: Register) -> Expr {
        match self.uses_entry() {
            true => tracked(Tracked::Protocol, to),
            false => Expr::TransportProtocol(to),
        }
    }

    /// The name of a chain that exists for several roles.
    pub(super) fn name(self, common: &str) -> String {
        let suffix = match self {
            Self::Tracked | Self::Asked | Self::Mirrored => "",
            Self::FromClient => "_from_client",
            Self::FromServer => "_from_server",
        };
        format!("{common}{suffix}")
    }

    const fn uses_entry(self) -> bool {
        matches!(self, Self::Tracked | Self::Asked | Self::Mirrored)
    }

    const fn side(self, end: End) -> Side {
        match (self, end) {
            (Self::Tracked | Self::Asked | Self::FromClient, End::Client)
            | (Self::Mirrored | Self::FromServer, End::Server) => Side::Source,
            _ => Side::Destination,
        }
    }
}

const fn payload(base: Base, (offset, len): (u32, u32), to: Register) -> Expr {
    Expr::Payload {
        base,
        offset,
        len,
        to,
    }
}
