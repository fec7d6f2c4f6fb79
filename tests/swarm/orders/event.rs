//! Commands and replies, in a form in which a plain server can repeat them.

use std::time::Duration;

use super::commands::Command;
use crate::support::Reply;

/// One step in the order that the search looks for.
#[derive(Clone, Debug)]
pub(super) struct Event {
    /// The client that sent it.
    pub(super) client: usize,
    /// The commands for the plain server, without anything in between: a single command, or MULTI ... EXEC.
    pub(super) commands: Vec<Command>,
    /// The required reply to each. `None` allows any reply.
    pub(super) replies: Vec<Option<Reply>>,
    /// It took effect between these two moments.
    pub(super) invoked: Duration,
    pub(super) completed: Duration,
    /// The events that come before it, besides those that were completed before it was invoked.
    pub(super) after: Vec<usize>,
    /// The shards of its keys, as bits.
    pub(super) shards: u8,
    /// If it is one shard's part of a command, the number of that command.
    pub(super) part_of: Option<usize>,
    /// It is the end of a blocking command that got nothing. Meanwhile, other clients may have written a value of another type to the key.
    pub(super) in_vain: bool,
}

impl Event {
    /// Whether it ends the client's watches.
    pub(super) fn ends_watch(&self) -> bool {
        matches!(self.last_word(), "EXEC" | "UNWATCH")
    }

    /// Whether it is a WATCH.
    pub(super) fn watches(&self) -> bool {
        self.last_word() == "WATCH"
    }

    /// Whether it is an EXEC that answered nil.
    pub(super) fn is_broken(&self) -> bool {
        self.last_word() == "EXEC" && matches!(self.replies.last(), Some(Some(Reply::Nil | Reply::NilArray)))
    }

    /// Whether `replies` match the recorded ones.
    pub(super) fn is_explained_by(&self, replies: &[Reply]) -> bool {
        let is_same = |(expected, reply): (&Option<Reply>, &Reply)| {
            let is_other_type = matches!(reply, Reply::Error(text) if text.starts_with("WRONGTYPE"));
            let reply = if self.in_vain && is_other_type { &Reply::Nil } else { reply };
            expected.as_ref().is_none_or(|expected| expected == reply)
        };
        self.replies.iter().zip(replies).all(is_same)
    }

    /// Whether it comes before `other` in every order.
    pub(super) fn precedes(&self, number: usize, other: &Self) -> bool {
        self.completed < other.invoked || other.after.contains(&number)
    }

    fn last_word(&self) -> &str {
        self.commands.last().map_or("", |command| &command[0])
    }
}

/// The reply to `command`, normalised: without what depends on time or chance, and in a single form.
pub(super) fn normal(command: &Command, reply: Reply) -> Reply {
    match (command[0].as_str(), reply) {
        (_, Reply::NilArray) => Reply::Nil,
        ("SMEMBERS" | "SUNION" | "SINTER" | "SDIFF" | "HKEYS" | "KEYS", Reply::Array(items)) => Reply::Array(sorted(items)),
        ("SMEMBERS" | "SUNION" | "SINTER" | "SDIFF", Reply::Set(items)) => Reply::Set(sorted(items)),
        ("HGETALL", Reply::Array(items)) => Reply::Array(sorted(items.chunks(2).map(|pair| Reply::Array(pair.to_vec())).collect())),
        ("HGETALL", Reply::Map(pairs)) => {
            Reply::Array(sorted(pairs.into_iter().map(|(field, value)| Reply::Array(vec![field, value])).collect()))
        }
        // Times to live are thousands of seconds, and the tests take less than that.
        ("TTL", Reply::Integer(left @ 1..)) => Reply::Integer((left.min(1_000_000) + 500) / 1_000 * 1_000),
        ("EXPIRETIME", Reply::Integer(1..4_000_000_000)) => Reply::Integer(1),
        (_, reply) => reply,
    }
}

/// The replies to `commands`, one for each, also normalised within EXEC.
pub(super) fn all_normal(commands: &[Command], replies: Vec<Reply>) -> Vec<Reply> {
    let queued = &commands[1.min(commands.len())..];
    let one = |(command, reply): (&Command, Reply)| match reply {
        Reply::Array(items) if command[0] == "EXEC" => {
            Reply::Array(queued.iter().zip(items).map(|(command, item)| normal(command, item)).collect())
        }
        reply => normal(command, reply),
    };
    commands.iter().zip(replies).map(one).collect()
}

fn sorted(mut items: Vec<Reply>) -> Vec<Reply> {
    items.sort_by_cached_key(|item| format!("{item:?}"));
    items
}
