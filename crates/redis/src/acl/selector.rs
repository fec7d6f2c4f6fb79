//! One selector of a user: which commands may be called on which keys and channels.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::commands::Commands;
use super::databases;
use crate::command::script::KeyName;
use crate::command::{CommandSpec, Flags, Needed, Needs, needs};
use crate::glob;
use crate::resp::Request;

/// Rights that hold together. A user has one selector or more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    pub(super) commands: Commands,
    pub(super) all_keys: bool,
    /// Patterns of keys, and the rights on them.
    pub(super) keys: Vec<(Needs, Bytes)>,
    pub(super) all_channels: bool,
    pub(super) channels: Vec<Bytes>,
    /// `None` allows all.
    pub(super) databases: Option<BTreeSet<u32>>,
}

/// Why a request is denied. A later variant says more than an earlier one, and a later argument more than an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denial {
    /// No selector allows the command.
    Command,
    /// None allows a database that it uses.
    Database,
    /// None allows the key at this argument.
    Key(usize),
    /// None allows the channel at this argument.
    Channel(usize),
}

impl Selector {
    /// A selector without any rights.
    pub(super) fn none() -> Self {
        Self {
            commands: Commands::all(false),
            all_keys: false,
            keys: Vec::new(),
            all_channels: false,
            channels: Vec::new(),
            databases: None,
        }
    }

    /// Whether it allows everything.
    pub(super) fn is_all(&self) -> bool {
        self.all_keys && self.all_channels && self.databases.is_none() && self.commands.is_all()
    }

    /// Whether it allows `request` in database `db`, whose command is `spec` and has these keys.
    pub(super) fn check(&self, spec: &'static CommandSpec, request: &Request, db: u32, needed: &Needed) -> Result<(), Denial> {
        if !spec.flags.contains(Flags::NO_AUTH) && !self.commands.admit(spec, request) {
            return Err(Denial::Command);
        }
        if self.databases.as_ref().is_some_and(|allowed| !databases::admit(allowed, spec, request, db)) {
            return Err(Denial::Database);
        }
        if let Some((index, _)) = needed.iter().find(|(index, needs)| !self.admits_key(request.arg(*index), *needs)) {
            return Err(Denial::Key(*index));
        }
        let (indexes, is_pattern) = channels(spec, request);
        let mut indexes = indexes.filter(|_| !self.all_channels);
        match indexes.find(|index| !self.admits_channel(request.arg(*index), is_pattern)) {
            Some(index) => Err(Denial::Channel(index)),
            None => Ok(()),
        }
    }

    /// Whether it allows `commands` in database `db` with any arguments, if they use only the `declared` keys and the `others`.
    pub(super) fn admits_script(&self, commands: &[&'static CommandSpec], declared: &[&[u8]], others: &[KeyName], db: u32) -> bool {
        let admits = |key: &KeyName| if key.is_prefix { self.admits_prefix(&key.text) } else { self.admits_key(&key.text, Needs::all()) };
        commands.iter().all(|spec| self.commands.has(spec))
            && self.databases.as_ref().is_none_or(|allowed| allowed.contains(&db))
            && declared.iter().all(|key| self.admits_key(key, Needs::all()))
            && others.iter().all(admits)
    }

    /// Whether it allows reading and writing every key that begins with `prefix`.
    fn admits_prefix(&self, prefix: &[u8]) -> bool {
        // Behind a backslash or a bracket, the last asterisk may stand for itself.
        let is_open = |pattern: &Bytes| pattern.ends_with(b"*") && !pattern.iter().any(|byte| b"\\[".contains(byte));
        self.all_keys || self.keys.iter().any(|(rights, pattern)| rights.is_all() && is_open(pattern) && glob::matches(pattern, prefix))
    }

    fn admits_key(&self, key: &[u8], needs: Needs) -> bool {
        self.all_keys || self.keys.iter().any(|(rights, pattern)| rights.contains(needs) && glob::matches(pattern, key))
    }

    /// Whether it allows a subscription to `channel`. A pattern must be among the rules as it is written.
    pub(super) fn admits_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let admits = |rule: &Bytes| if is_pattern { rule == channel } else { glob::matches(rule, channel) };
        self.all_channels || self.channels.iter().any(admits)
    }

    /// Whether it allows reading `key` in database `db`, or in every database.
    pub fn reads_key(&self, key: &[u8], db: Option<u32>) -> bool {
        self.admits_key(key, Needs::READ) && self.databases.as_ref().is_none_or(|allowed| db.is_some_and(|db| allowed.contains(&db)))
    }

    /// Whether it allows reading any key.
    pub fn reads_all_keys(&self) -> bool {
        self.all_keys || self.keys.iter().any(|(rights, pattern)| rights.contains(Needs::READ) && pattern.as_ref() == b"*")
    }

    /// How many bytes its patterns and names take.
    pub(super) fn len(&self) -> usize {
        let patterns = self.keys.iter().map(|(_, pattern)| pattern).chain(&self.channels);
        let databases = self.databases.as_ref().map_or(0, BTreeSet::len) * size_of::<u32>();
        databases + patterns.map(|pattern| pattern.len() + size_of::<Bytes>()).sum::<usize>() + self.commands.len()
    }
}

/// The arguments of `request` that are channels to publish or subscribe to, and whether they are patterns. Unsubscribing needs no right.
fn channels(spec: &CommandSpec, request: &Request) -> (impl Iterator<Item = usize>, bool) {
    let end = match spec.name {
        "subscribe" | "ssubscribe" | "psubscribe" => request.argc(),
        "publish" | "spublish" => 2,
        _ => 0,
    };
    (1..end, spec.name == "psubscribe")
}

/// Checks `request` against each of `selectors`.
pub(super) fn check(selectors: &[Selector], spec: &'static CommandSpec, request: &Request, db: u32) -> Result<(), Denial> {
    let needed = if selectors.iter().all(|selector| selector.all_keys) { Needed::new() } else { needs(spec, request) };
    let mut told = Denial::Command;
    for selector in selectors {
        match selector.check(spec, request, db, &needed) {
            Ok(()) => return Ok(()),
            Err(denial) => told = told.max(denial),
        }
    }
    Err(told)
}
