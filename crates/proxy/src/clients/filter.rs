//! Which clients CLIENT LIST and CLIENT KILL select.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::state::{ClientShared, Label};

/// Selects the clients that meet all of its criteria.
pub(super) type ClientFilter = [Criterion];

/// One filter of these commands, with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Criterion {
    /// One of these ids.
    Ids(BTreeSet<u64>),
    /// With subscriptions.
    Subscriber,
    /// No client of weft: the link of a replica or a primary, or one with a capability.
    Never,
    /// Connected from this address.
    Addr(String),
    /// Connected from this host.
    Ip(String),
    /// Connected to this address.
    Laddr(String),
    /// This user.
    User(Bytes),
    /// With this name, library or version.
    Label(Label, Bytes),
    /// In this database.
    Db(u32),
    /// With all of these flags.
    Flags(BTreeSet<u8>),
    /// Connected for so long or longer.
    Age(Duration),
    /// Silent for so long or longer.
    Idle(Duration),
    /// The opposite.
    Not(Box<Self>),
}

impl Criterion {
    pub(super) fn holds(&self, client: &ClientShared, now: Instant) -> bool {
        match self {
            Self::Ids(ids) => ids.contains(&client.id),
            Self::Subscriber => client.published().subscriptions.any(),
            Self::Never => false,
            Self::Addr(address) => *address == client.peer().addr.to_string(),
            Self::Ip(ip) => client.peer().addr.host().is_some_and(|host| ip.parse() == Ok(host)),
            Self::Laddr(address) => *address == client.peer().laddr.to_string(),
            Self::User(user) => *user == client.user(),
            Self::Label(label, value) => !value.is_empty() && *value == client.label(*label),
            Self::Db(db) => *db == client.published().db,
            Self::Flags(wanted) => wanted.is_subset(&client.flags().bytes().collect()),
            Self::Age(least) => client.age(now) >= *least,
            Self::Idle(least) => now.saturating_duration_since(client.published().last_interaction) >= *least,
            Self::Not(other) => !other.holds(client, now),
        }
    }
}
