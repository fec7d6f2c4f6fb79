//! Keeps the keyspace notifications of an undone script from the clients.
//!
//! A script that turns out to need a key of another shard is undone, and runs again. Its server sends notifications for the writes and for
//! their undo. So the sandbox publishes a [`Notice`] before the first write, and another after the last (`undo_events.lua`). A script is
//! atomic, so all messages between the two are its own. The connection holds them back until it knows the outcome.

use std::mem::size_of;

use bytes::Bytes;

use super::Topic;
use crate::upstream::reply_room::{self, Taken};

/// What a sandbox publishes on the [channel of its server](Topic::undo_notices).
pub(super) enum Notice {
    Begin,
    Kept,
    Undone,
}

impl Notice {
    pub(super) fn parse(text: &[u8]) -> Self {
        match text {
            b"begin" => Self::Begin,
            b"undone" => Self::Undone,
            _ => Self::Kept,
        }
    }
}

/// A message that a script has caused, while its outcome is unknown.
pub(super) struct HeldMessage {
    pub(super) topic: Topic,
    pub(super) frame: Bytes,
    /// It reports an expiry, which no undo takes back.
    pub(super) is_expiry: bool,
    _room: Taken,
}

impl HeldMessage {
    /// The message `text` on `channel` in `frame`, which has come for `topic`. `None` if there is no room for it.
    pub(super) fn new(topic: &Topic, frame: &Bytes, channel: &[u8], text: &[u8]) -> Option<Self> {
        let room = reply_room::take_spare(2 * size_of::<Self>() + frame.len())?;
        let is_about_event = channel.starts_with(b"__keyevent@") || channel.starts_with(b"__subkeyevent@");
        let event = if is_about_event { channel.rsplit(|byte| *byte == b':').next() } else { text.split(|byte| *byte == b'|').next() };
        let is_expiry = event.is_some_and(|event| event.ends_with(b"expired"));
        Some(Self { topic: topic.clone(), frame: frame.clone(), is_expiry, _room: room })
    }
}
