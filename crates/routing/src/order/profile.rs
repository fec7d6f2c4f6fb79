//! What the scheduler knows of a request when it chooses a round (pure).
//!
//! A script that may call TIME or INFO waits for the replies to earlier requests on its keys. It reads the clock of its own shard, so times
//! from different shards have no order. Among scripts and transactions, some reads share no round trip with writes, because weft cannot
//! limit their replies: read-only scripts, XREAD, SORT_RO and the commands of modules.
//!
//! Requests for different shards run one after another in these cases:
//!
//! - One is a function, a MULTI with a script, or a script that may use other keys than its KEYS and their
//!   tags.
//! - One is MSETNX, LMOVE or XREAD across shards, or runs on copies. Only scripts there that follow each other can
//!   share their round trips.
//! - One is a BITFIELD, or a single-shard MULTI that must wait for replicas.
//! - Both have contended keys, or a read or script shares its key with a cross-shard write.
//! - One follows a message, and the pipeline has cross-shard writes or a shard sends keyspace notifications for writes.
//! - A shard is unhealthy, `isolation` is `relaxed`, or the pipelines of all clients take an eighth of weft's memory or 512 MiB.
//!
//! `pipeline_order: none` avoids these waits, except between functions. The following requests always run alone:
//!
//! - Scripts with neither declared nor computed keys, SORT with patterns, and the first call of a script at each weft.
//! - An EXEC after WATCH, during MONITOR, or with a command without keys, such as DBSIZE or PUBLISH.
//! - SSCAN, HSCAN and ZSCAN, and an EXEC with one of them.
//! - A plain write for which a client of the same weft is blocked.
//! - Scripts, transactions and cross-shard commands with more than 128 keys or 64 KiB.

use smallvec::SmallVec;

use crate::route::Place;

/// The facts about a request that decide which others it must follow, and which may share its round trip.
pub struct Profile {
    /// It is a plain command of one participant, or a message.
    pub is_plain: bool,
    /// The kind of unit that can run it.
    pub unit_kind: UnitKind,
    /// A hash of each key, or of its group if it has one.
    pub keys: SmallVec<u64, 4>,
    /// A hash of each key of its commands, or of each group that a script may use.
    pub used: SmallVec<u64, 4>,
    /// The hashes of each key of its conditions, and of that key's group.
    pub checked: Vec<u64>,
    /// It may change data.
    pub writes: bool,
    /// It is a script of one participant.
    pub is_script: bool,
    /// It is such a script, and may read its server's clock. So it cannot follow another request in a chain.
    pub reads_clock: bool,
    /// A hash of its script, if that runs in a unit of [copies](UnitKind::Copies), or could as well.
    pub script_on_copies: Option<u64>,
    /// It is a message, or a script that may publish one.
    pub publishes: bool,
    /// The locks of its keys and their groups certainly hide all that it does.
    pub is_confined: bool,
}

/// The way of a request's plan, with its destination. Only requests of an equal kind form a unit, so no request depends on a shard that it
/// does not need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitKind {
    /// At one participant, where it can be a link of a chain.
    Chained(Place),
    /// The same for a script that wakes blocked clients. They must be served before a plain command can take what the script has added.
    Waking(Place),
    /// At one participant, outside a chain: its replies would change in Lua, or replicas must confirm it.
    Native(Place),
    /// A snapshot of the shards with these bits.
    Snapshot(u64),
    /// A two-phase commit over them.
    TwoPhase(u64),
    /// Independent parts at several participants.
    Split,
    /// A script on copies that may share its hold and its commit with the next ones.
    Copies,
    /// In steps that it shares with no other request, such as any other computation on copies.
    Solo,
    /// PUBLISH or SPUBLISH.
    Message,
}

/// What a request may have to wait for. Each includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Demand {
    Read,
    /// A shard that has paused its writes still answers reads.
    Write,
    /// The votes of other shards.
    Commit,
}

impl Profile {
    /// The profile of a plain command or a message, before its keys are added.
    #[inline]
    pub fn plain(unit_kind: UnitKind, writes: bool) -> Self {
        Self {
            is_plain: true,
            unit_kind,
            keys: SmallVec::new(),
            used: SmallVec::new(),
            checked: Vec::new(),
            writes,
            is_script: false,
            reads_clock: false,
            script_on_copies: None,
            publishes: unit_kind == UnitKind::Message,
            is_confined: true,
        }
    }

    pub(super) fn demand(&self) -> Demand {
        match self.unit_kind {
            UnitKind::TwoPhase(_) | UnitKind::Copies => Demand::Commit,
            _ if self.writes => Demand::Write,
            _ => Demand::Read,
        }
    }

    /// Whether it is PUBLISH or SPUBLISH.
    #[inline]
    pub fn is_message(&self) -> bool {
        self.unit_kind == UnitKind::Message
    }

    /// Whether it has a script that may publish. weft sends such messages only when the shard has answered the script's unit.
    #[inline]
    pub fn publishes_inside(&self) -> bool {
        self.publishes && !self.is_message()
    }

    /// Whether it needs no key beyond [its own](Self::keys).
    pub(super) fn names_its_keys(&self) -> bool {
        self.is_confined && !matches!(self.unit_kind, UnitKind::Waking(_) | UnitKind::Copies | UnitKind::Solo)
    }

    /// Its participant, if it is a script that can pass a baton to the next chain, and that no lock could fix instead. A message would be
    /// sent too late for that chain.
    pub fn baton_place(&self) -> Option<Place> {
        let UnitKind::Chained(place) = self.unit_kind else { return None };
        (self.is_script && self.writes && !self.is_confined && !self.publishes).then_some(place)
    }

    pub(super) fn has_conditions(&self) -> bool {
        !self.checked.is_empty()
    }

    /// Whether its conditions must be judged after the commands of `earlier`, which may change their keys or find them expired.
    /// A transaction checks all conditions before any command.
    pub(super) fn depends_on(&self, earlier: &Self) -> bool {
        self.checked.iter().any(|key| earlier.used.contains(key))
    }
}

impl UnitKind {
    /// The participant, if there is only one.
    #[inline]
    pub fn place(self) -> Option<Place> {
        if let Self::Chained(place) | Self::Waking(place) | Self::Native(place) = self { Some(place) } else { None }
    }
}
