//! Gives subscribers the keyspace notifications of SPOP and MOVE, which no commit can repeat.
//!
//! Another SPOP would draw other members. MOVE would write a database that commits and releases its locks by itself. So other commands
//! stand in for them, between two notices that tell the subscribing wefts which event to pass on instead.

use bytes::Bytes;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::slot_map::ShardId;
use weft_shards::topology::NOTIFICATIONS;
use weft_shards::upstream::{Replacement, read_node};
use weft_txn::Shards;

use crate::copy::image::{Name, texts};

/// The event of such a write.
#[derive(Clone, Copy)]
pub(super) struct Event {
    name: &'static str,
    /// Its letter in `notify-keyspace-events`.
    class: u8,
}

pub(super) const SPOP: Event = Event { name: "spop", class: b's' };
pub(super) const MOVE_FROM: Event = Event { name: "move_from", class: b'g' };
pub(super) const MOVE_TO: Event = Event { name: "move_to", class: b'g' };

/// Writes the notices for one shard.
pub(super) struct Notices {
    channel: Bytes,
    /// The shard's `notify-keyspace-events`.
    flags: Bytes,
}

impl Notices {
    /// `None` if no weft listens at `shard`, or if that hides its setting or forbids the notices.
    pub(super) async fn at(shards: &Shards, shard: ShardId) -> Option<Self> {
        // An endpoint mixes the messages of several servers, so the notices would enclose those of others.
        let node = shards.upstreams.primary(shard).filter(|_| !shards.abilities().keep_to_one_slot())?;
        let channel = node.notice_channel();
        let requests = [Request::new(&["CONFIG", "GET", NOTIFICATIONS]), Request::new(&[&b"PUBLISH"[..], &channel, b""])];
        let replies = read_node(&node, 0, Proto::Resp2, &requests).await.ok()?;
        let values = Vec::from_iter(replies.iter().filter_map(|reply| Value::parse(reply).ok()));
        let [setting, Value::Integer(1..)] = &values[..] else { return None };
        Some(Self { channel, flags: texts(setting)?.get(1)?.clone() })
    }

    /// `requests` between their notices. They stand in for a write of `key` with this `event`.
    pub(super) fn enclose(&self, requests: Vec<Request>, event: Event, (db, key): &Name) -> Vec<Request> {
        let name = Bytes::from(event.name);
        let is_sent = self.flags.contains(&event.class) || self.flags.contains(&b'A');
        let mut messages = Vec::new();
        if is_sent && self.flags.contains(&b'K') {
            messages.push([[format!("__keyspace@{db}__:").as_bytes(), key].concat().into(), name.clone()]);
        }
        if is_sent && self.flags.contains(&b'E') {
            messages.push([format!("__keyevent@{db}__:{}", event.name).into(), key.clone()]);
        }
        let notices = Replacement { event: name, messages }.notices();
        let [before, after] = notices.map(|text| Request::new(&[&b"PUBLISH"[..], &self.channel, &text]));
        [before].into_iter().chain(requests).chain([after]).collect()
    }
}
