//! What a client subscribes to, and the marker channels by which a server counts those clients.
//!
//! A server counts connections, and a worker has one for all of its clients. So the worker makes one subscription for each client. The
//! first is to the channel itself. The second and later ones are to *markers*: channels that are named after the channel and that number,
//! and on which nothing is published. The subscribers of the channel and of its markers add up to the clients of all wefts.
//!
//! - Nothing is stored. The markers of a dead weft end with its connection.
//! - A change of the number is one command, so nobody sees a number in between.
//! - A client that leaves needs only an UNSUBSCRIBE, which a full server accepts. A binary code would need a SUBSCRIBE then.
//!
//! No command tells which patterns have subscribers. So a worker subscribes to one marker for each of its patterns, which spells that out.

use std::sync::LazyLock;

use bytes::Bytes;
use weft_redis::slot::Slot;
use weft_routing::route::MARKER_PREFIX;

use crate::upstream::conn::handshake::Handshake;

/// The three separate namespaces of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TopicKind {
    /// SUBSCRIBE: a channel.
    Channel,
    /// PSUBSCRIBE: all channels whose names match.
    Pattern,
    /// SSUBSCRIBE: a channel of the shard that has the name's slot.
    Shard,
}

/// A name to subscribe to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Topic {
    /// The kind of name.
    pub kind: TopicKind,
    /// The name.
    pub name: Bytes,
}

impl Topic {
    /// Whether this is a marker, which clients may neither see nor use.
    pub fn is_marker(&self) -> bool {
        self.kind != TopicKind::Pattern && self.name.starts_with(MARKER_PREFIX.as_bytes())
    }

    /// The name of each of this channel's markers, without the number at its end. It is short, and has the channel's slot.
    pub fn marker_stem(&self) -> String {
        format!("{MARKER_PREFIX}{{{}}}{}:", Slot::of(&self.name).tag(), sha1_smol::Sha1::from(&self.name).digest())
    }

    /// The marker of each worker that subscribes to `pattern`.
    pub fn pattern_marker(pattern: &[u8]) -> Self {
        Self { kind: TopicKind::Channel, name: [MARKER_PREFIX.as_bytes(), b"pattern:", pattern].concat().into() }
    }

    /// The markers by which a worker announces that it has other markers at a server: that of all processes, and that of this one.
    pub fn announcements() -> [Self; 2] {
        static NAMES: LazyLock<[Bytes; 2]> = LazyLock::new(|| {
            [String::new(), format!(":{:016x}", fastrand::u64(..))].map(|end| format!("{MARKER_PREFIX}sharing{end}").into())
        });
        NAMES.clone().map(|name| Self { kind: TopicKind::Channel, name })
    }

    /// The channel on which publishers tell that their next message is no keyspace notification.
    pub fn echo_notices() -> &'static Self {
        static TOPIC: LazyLock<Topic> = LazyLock::new(|| Topic { kind: TopicKind::Channel, name: format!("{MARKER_PREFIX}echo").into() });
        &TOPIC
    }

    /// The channel on which scripts and commits correct the keyspace notifications of the server that gets this `handshake`.
    pub(in crate::upstream) fn notices(handshake: &Handshake) -> Self {
        // The nodes of a cluster pass each message on, so each has a channel of its own.
        let node = if handshake.is_clustered { &handshake.shard } else { "" };
        Self { kind: TopicKind::Channel, name: format!("{MARKER_PREFIX}undo:{node}").into() }
    }

    /// The command that changes a connection's subscriptions for this topic from `granted` to `asked`.
    pub(super) fn change(&self, granted: u32, asked: u32) -> Vec<Bytes> {
        let command = match (self.kind, asked > granted) {
            (TopicKind::Channel, true) => "SUBSCRIBE",
            (TopicKind::Channel, false) => "UNSUBSCRIBE",
            (TopicKind::Pattern, true) => "PSUBSCRIBE",
            (TopicKind::Pattern, false) => "PUNSUBSCRIBE",
            (TopicKind::Shard, true) => "SSUBSCRIBE",
            (TopicKind::Shard, false) => "SUNSUBSCRIBE",
        };
        let (low, high) = (granted.min(asked), granted.max(asked));
        let stem = if high > 1 { self.marker_stem() } else { String::new() };
        let name = |number| if number == 1 { self.name.clone() } else { format!("{stem}{number}").into() };
        std::iter::once(Bytes::from_static(command.as_bytes())).chain((low + 1..=high).rev().map(name)).collect()
    }
}
