//! Keeps the keyspace notifications of an undone script from the clients.
//!
//! A script that turns out to need a key of another shard is undone, and runs again. Its server sends notifications for the writes and for
//! their undo. So the sandbox publishes a [`Notice`] before the first write, and another after the last (`undo_events.lua`). The connection
//! holds back the messages between the two until it knows the outcome.
//!
//! Some of these are true even after an undo: keys and fields expire when a script touches them, and a busy node of a cluster passes on the
//! messages of other nodes.

use bytes::Bytes;
use foldhash::HashMap;
use weft_redis::resp::Value;

use crate::upstream::reply_room::Taken;

/// What a sandbox publishes on the [channel of its server](super::Topic::undo_notices).
pub(super) enum Notice {
    Begin,
    Kept,
    /// It has each key that the script has written.
    Undone(HashMap<Bytes, Written>),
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
        if text == "begin" {
            return Self::Begin;
        }
        let Ok(Value::Array(values)) = Value::parse(text) else { return Self::Kept };
        let is_set = |flag: &Value| flag.integer() == Some(1);
        let entries = values.as_chunks().0.iter().filter_map(|[key, exists, expires_fields]| {
            Some((key.text()?.clone(), Written { exists: is_set(exists), expires_fields: is_set(expires_fields) }))
        });
        Self::Undone(entries.collect())
    }

    /// Whether the message `text` on `channel`, which was held back, is still true.
    pub(super) fn confirms(&self, channel: &[u8], text: &[u8]) -> bool {
        let Self::Undone(written) = self else { return true };
        let Some(end) = memchr::memmem::find(channel, b"__:") else { return true };
        let subject = &channel[end + 3..];
        let (event, key) = match channel.split(|byte| *byte == b'@').next() {
            Some(b"__keyspace") => (text, subject),
            Some(b"__keyevent") => (subject, text),
            Some(b"__subkeyspace" | b"__subkeyspaceitem") => return text.starts_with(b"hexpired"),
            Some(b"__subkeyevent" | b"__subkeyspaceevent") => return subject.starts_with(b"hexpired"),
            _ => return true,
        };
        match event {
            // Some servers also send these two when a write sets a time that has passed.
            b"expired" => written.get(key).is_none_or(|key| !key.exists),
            b"hexpired" => written.get(key).is_none_or(|key| !key.expires_fields),
            // A hash ends with its last field.
            b"del" => !written.contains_key(key),
            _ => false,
        }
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
