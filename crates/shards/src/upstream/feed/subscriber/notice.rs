//! Keeps false keyspace notifications from the clients.
//!
//! A script that turns out to need a key of another shard is undone, and runs again. Its server sends notifications for the writes and for
//! their undo. So the sandbox publishes a [`Notice`] before the first write, and another after the last (`undo_events.lua`). The connection
//! holds back the messages between the two until it knows the outcome.
//!
//! A few writes commit as other commands, such as SPOP as SREM. The commit publishes notices around these too, and the second one has the
//! write's own notifications (`crates/copies/src/replay/stand_in.rs`).
//!
//! Some held messages are true in either case: keys and fields expire when a command touches them, and a busy node of a cluster passes on
//! the messages of other nodes.

use bytes::Bytes;
use foldhash::HashMap;
use weft_redis::glob;
use weft_redis::resp::{Request, Value};

use super::{Topic, TopicKind};
use crate::upstream::reply_room::Taken;

/// What a sandbox or a commit publishes on the [channel of its server](Topic::notices).
pub(super) enum Notice {
    Begin,
    Kept,
    /// It has each key that the script has written.
    Undone(HashMap<Bytes, Written>),
    Replaced(Replacement),
}

/// The notifications of a write that other commands have carried out.
pub struct Replacement {
    /// The name of its event.
    pub event: Bytes,
    /// The channel and the text of each message that its server would have sent.
    pub messages: Vec<[Bytes; 2]>,
}

/// A key that an undone script has written.
pub(super) struct Written {
    /// After the undo.
    exists: bool,
    /// The script has set an expiry of its fields.
    expires_fields: bool,
}

impl Notice {
    pub(super) fn parse(text: &Bytes) -> Self {
        if text == BEGIN {
            return Self::Begin;
        }
        let Ok(Value::Array(values)) = Value::parse(text) else { return Self::Kept };
        if let Some(replacement) = Replacement::parse(&values) {
            return Self::Replaced(replacement);
        }
        let is_set = |flag: &Value| flag.integer() == Some(1);
        let entries = values.as_chunks().0.iter().filter_map(|[key, exists, expires_fields]| {
            Some((key.text()?.clone(), Written { exists: is_set(exists), expires_fields: is_set(expires_fields) }))
        });
        Self::Undone(entries.collect())
    }

    /// Whether the message `text` on `channel`, which was held back, is still true.
    pub(super) fn confirms(&self, channel: &[u8], text: &[u8]) -> bool {
        if matches!(self, Self::Begin | Self::Kept) {
            return true;
        }
        let Some(end) = memchr::memmem::find(channel, b"__:") else { return true };
        let subject = &channel[end + 3..];
        let (event, key) = match channel.split(|byte| *byte == b'@').next() {
            Some(b"__keyspace") => (text, subject),
            Some(b"__keyevent") => (subject, text),
            Some(b"__subkeyspace" | b"__subkeyspaceitem") => return text.starts_with(b"hexpired"),
            Some(b"__subkeyevent" | b"__subkeyspaceevent") => return subject.starts_with(b"hexpired"),
            _ => return true,
        };
        match (self, event) {
            // Some servers also send these two when a write sets a time that has passed.
            (Self::Undone(written), b"expired") => written.get(key).is_none_or(|key| !key.exists),
            (Self::Undone(written), b"hexpired") => written.get(key).is_none_or(|key| !key.expires_fields),
            // A hash ends with its last field.
            (Self::Undone(written), b"del") => !written.contains_key(key),
            (Self::Replaced(_), b"expired" | b"hexpired" | b"new") => true,
            // A set ends with its last member.
            (Self::Replaced(replacement), b"del") => replacement.event == "spop",
            _ => false,
        }
    }

    /// The frames that it adds to the held ones, for a connection with these `topics`.
    pub(super) fn frames<'a>(&self, topics: impl Iterator<Item = &'a Topic> + Clone) -> Vec<Bytes> {
        let Self::Replaced(Replacement { messages, .. }) = self else { return Vec::new() };
        let mut frames = Vec::new();
        for [channel, text] in messages {
            if topics.clone().any(|topic| topic.kind == TopicKind::Channel && topic.name == channel) {
                frames.push(Request::new(&[&b"message"[..], channel, text]).into_bytes());
            }
            for pattern in topics.clone().filter(|topic| topic.kind == TopicKind::Pattern && glob::matches(&topic.name, channel)) {
                frames.push(Request::new(&[&b"pmessage"[..], &pattern.name, channel, text]).into_bytes());
            }
        }
        frames
    }
}

impl Replacement {
    /// The texts of the notices before and after the commands.
    pub fn notices(&self) -> [Bytes; 2] {
        let words = Vec::from_iter([&self.event].into_iter().chain(self.messages.as_flattened()));
        [Bytes::from_static(BEGIN), Request::new(&words).into_bytes()]
    }

    fn parse(values: &[Value]) -> Option<Self> {
        let words: Vec<Bytes> = values.iter().map(|value| value.text().cloned()).collect::<Option<_>>()?;
        let (event, messages) = words.split_first()?;
        Some(Self { event: event.clone(), messages: messages.as_chunks().0.to_vec() })
    }
}

/// The messages that have come since a [`Notice::Begin`].
#[derive(Default)]
pub(super) struct Held {
    pub(super) frames: Vec<Bytes>,
    room: Taken,
}

impl Held {
    /// Adds `frame`. False if the process has no memory for it.
    pub(super) fn push(&mut self, frame: &Bytes) -> bool {
        self.frames.push(frame.clone());
        self.room.grow(2 * size_of::<Bytes>() + frame.len())
    }
}

const BEGIN: &[u8] = b"begin";
