//! Which ways the servers allow. Slots move between them, so a way is taken only if every server allows it.

use weft_routing::slot_map::Mode;

use super::facts::probe::ServerKind;
use super::output_limit::OutputLimit;
use super::published::Facts;
use super::rights::{ECHO, TRACKING, is_essential};

/// What the [`Facts`] of all primaries have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Abilities {
    /// `None` until a cluster's primary has run the probe.
    kind: Option<ServerKind>,
    lacks_tracking: bool,
    /// The probe has found an essential right missing at some server.
    pub lacks_essential_right: bool,
    /// The probe has found ECHO allowed, and nowhere forbidden.
    pub allow_echo: bool,
    /// The tightest of all.
    pub output_limit: OutputLimit,
    /// Some server may evict records and locks.
    pub evicts: bool,
    /// Some server does that by frequency of use, so fresh keys go first.
    pub evicts_fresh_keys: bool,
    /// Some server can let single fields of a hash expire.
    pub expire_fields: bool,
    /// Some server sends keyspace notifications, or does not tell.
    pub may_notify: bool,
    /// Some server says that it sends them for writes.
    pub notifies_writes: bool,
    /// Some server says that it sends any, if only for expiries.
    pub notifies: bool,
    /// The clocks of two servers are [`CLOCK_TOLERANCE_MS`] or more apart.
    pub clocks_differ: bool,
}

/// Closer clocks count as one. weft could not measure their difference exactly, and converted times would no longer compare equal.
pub const CLOCK_TOLERANCE_MS: i64 = 100;

impl Abilities {
    /// Before any server of a topology in `mode` has answered.
    pub fn unproven(mode: Mode) -> Self {
        Self {
            kind: (mode == Mode::Static).then_some(ServerKind::Node),
            lacks_tracking: false,
            lacks_essential_right: false,
            allow_echo: false,
            output_limit: OutputLimit::None,
            evicts: false,
            evicts_fresh_keys: false,
            expire_fields: true,
            may_notify: true,
            notifies_writes: false,
            notifies: false,
            clocks_differ: false,
        }
    }

    /// After the servers have told these `facts`. A new primary is of its cluster's kind until it has run the probe.
    #[must_use]
    pub fn after(self, facts: &Facts) -> Self {
        let lacks = |right| facts.values().any(|facts| facts.probed.missing.contains(&right));
        let clocks = || facts.values().map(|facts| facts.probed.clock_ahead_ms);
        Self {
            kind: facts.values().filter_map(|facts| facts.probed.kind).max().or(self.kind),
            lacks_tracking: lacks(TRACKING),
            lacks_essential_right: facts.values().any(|facts| facts.probed.missing.iter().any(|name| is_essential(name))),
            allow_echo: facts.values().any(|facts| facts.probed.kind.is_some()) && !lacks(ECHO),
            output_limit: facts.values().map(|facts| facts.probed.output_limit).max().unwrap_or(self.output_limit),
            evicts: facts.values().any(|facts| facts.may_evict_records()),
            evicts_fresh_keys: facts.values().any(|facts| facts.maxmemory_policy == "allkeys-lfu"),
            expire_fields: facts.is_empty() || facts.values().any(|facts| facts.expires_fields()),
            may_notify: facts.is_empty() || facts.values().any(|facts| !facts.probed.lacks_notifications),
            notifies_writes: facts.values().any(|facts| facts.probed.notifies_writes),
            notifies: facts.values().any(|facts| facts.probed.notifies_writes || facts.probed.notifies_without_writes),
            clocks_differ: clocks().max().zip(clocks().min()).is_some_and(|(latest, earliest)| latest - earliest >= CLOCK_TOLERANCE_MS),
        }
    }

    /// Whether a script may write keys of slots that it does not declare.
    #[inline]
    pub fn allow_undeclared_slots(self) -> bool {
        self.kind == Some(ServerKind::Node)
    }

    /// Whether each script and each watch has to keep to one slot.
    #[inline]
    pub fn keep_to_one_slot(self) -> bool {
        self.kind == Some(ServerKind::Endpoint)
    }

    /// Whether a script may take the locks of many slots. Only the script for one slot shields them from eviction.
    #[inline]
    pub fn allow_bundles(self) -> bool {
        self.allow_undeclared_slots() && !self.evicts_fresh_keys
    }

    /// Whether a server reports a change before any later reply. An endpoint mixes the output of several servers.
    pub fn allow_tracking(self) -> bool {
        self.kind == Some(ServerKind::Node) && !self.lacks_tracking
    }
}
