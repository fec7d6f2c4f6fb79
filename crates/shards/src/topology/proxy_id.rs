//! The name of one run of weft. It is the same in its transactions, its connections to the shards, its log, its metrics and its console.
//!
//! The operator's commands of every version take a connection for a proxy's if its name is `weft-` and 16 characters, up to the next
//! hyphen. Three of those tell which layouts the proxy follows, which leaves 13 hexadecimal digits for the ID.

use std::fmt;

/// A random number, new with every start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxyId(pub u64);

impl ProxyId {
    /// Always clear. Version 0.7.0 takes a proxy with this bit for an older one, and then lets a script's SCAN list all keys.
    const RESERVED_BIT: u64 = 1 << 48;

    /// A new one. It has 13 digits without a leading zero, which the ID of a transaction would omit.
    pub fn random() -> Self {
        let bits = getrandom::u64().unwrap_or_else(|_| fastrand::u64(..));
        Self(((bits >> 12) | (1 << 49)) & !Self::RESERVED_BIT)
    }

    /// The name of the connections of a proxy that follows no layout, as in front of a cluster.
    pub fn connection_name(self) -> String {
        format!("weft-id:{self}")
    }

    /// The name of the control plane's connections, which stay open while the proxy is idle. They carry no keys, so the operator's commands
    /// must not take them for a proxy's.
    pub(super) fn control_name(self) -> String {
        format!("weft:{self}")
    }

    /// The proxy whose connection has `name`.
    pub fn of_connection(name: &str) -> Option<Self> {
        let digits = name.strip_prefix("weft:").or_else(|| name.strip_prefix("weft-")?.get(3..16))?;
        u64::from_str_radix(digits, 16).ok().map(Self)
    }
}

impl fmt::Display for ProxyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}
