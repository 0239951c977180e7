//! The list of a router's nftables tables, and their names.

use hostnet::nft::{Family, Step, TableRef};

use super::IpFamily;

/// The purpose of a table. Each kind can exist in the families `bridge` and `inet`, with one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableKind {
    /// The spoof guard, forwarding and masquerading.
    Main,
    /// Network policies.
    Policy,
    /// Published ports, and the spoof guard for Docker.
    Containers,
    /// Redirects DNS queries to the router.
    Names,
    /// Logs refused connections.
    Refusals,
    /// Finds the rule that drops the test endpoint's packets. Exists only during a check.
    Trace(IpFamily),
}

impl TableKind {
    /// All kinds.
    pub const ALL: [Self; 7] = [
        Self::Main,
        Self::Policy,
        Self::Containers,
        Self::Names,
        Self::Refusals,
        Self::Trace(IpFamily::V4),
        Self::Trace(IpFamily::V6),
    ];

    /// The kinds that the router restores when another program deletes them.
    pub fn restored() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|kind| !kind.is_temporary())
    }

    pub(super) const fn is_temporary(self) -> bool {
        matches!(self, Self::Trace(_))
    }

    const fn suffix(self) -> &'static str {
        match self {
            Self::Main => "",
            Self::Policy => "_policy",
            Self::Containers => "_containers",
            Self::Names => "_names",
            Self::Refusals => "_refusals",
            Self::Trace(IpFamily::V4) => "_trace",
            Self::Trace(IpFamily::V6) => "_trace6",
        }
    }

    /// The table's name for the router with this bridge.
    pub fn name(self, bridge: &str) -> String {
        if bridge == "weft" {
            return format!("weft{}", self.suffix());
        }
        // `nft` lists the name without quotes, and reads only these characters back.
        let escaped = bridge.bytes().map(|byte| match byte {
            b'-' | b'_' | b'.' => char::from(byte).to_string(),
            _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
            _ => format!("/{byte:02x}"),
        });
        format!("weft_{}{}", escaped.collect::<String>(), self.suffix())
    }

    /// Whether the router with this bridge, or that of another network, has a table of this name.
    pub fn is_of_weft(bridge: &str, table: &str) -> bool {
        Self::parse(table).is_some() || Self::ALL.iter().any(|kind| kind.name(bridge) == table)
    }

    /// The bridge and the kind of a table of the default network or of a `--network`.
    pub(super) fn parse(table: &str) -> Option<(&str, Self)> {
        let named = table.strip_prefix("weft_");
        let named = named.filter(|rest| rest.starts_with("weft-"));
        let rest = named.unwrap_or(table);
        // No network's name has an underscore.
        let (bridge, suffix) = rest.split_at(rest.find('_').unwrap_or(rest.len()));
        let kind = Self::ALL.into_iter().find(|kind| kind.suffix() == suffix)?;
        (named.is_some() || bridge == "weft").then_some((bridge, kind))
    }

    /// The tables of both families.
    pub(super) fn tables(self, bridge: &str) -> [TableRef; 2] {
        [Family::Bridge, Family::Inet].map(|family| TableRef {
            family,
            name: self.name(bridge),
        })
    }

    /// The steps that delete the tables, if they exist.
    pub(crate) fn deletion(self, bridge: &str) -> [Step; 2] {
        self.tables(bridge)
            .map(|table| Step::Delete(table.family, table.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tables_of_weft_have_a_network() {
        for bridge in ["weft", "weft-shop"] {
            for kind in TableKind::ALL {
                assert_eq!(TableKind::parse(&kind.name(bridge)), Some((bridge, kind)));
            }
        }
        for table in ["filter", "weft_mine", "weft-shop", "my_policy", "wefts"] {
            assert_eq!(TableKind::parse(table), None, "{table}");
        }
    }
}
