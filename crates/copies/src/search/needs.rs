//! What weft fetches of each key of a computation.
//!
//! **Each key has one [`Need`], which only rises.** It begins at what earlier calls of the script have needed, or else at what the text of
//! the script suggests. When a command needs more of a key than its run has, the sandbox notes that and goes on as if the key were absent
//! (`crates/scripts/src/sandbox/lua/lib/search.lua`). weft then raises the need to that of the command. An undeclared key differs only in that it has no lock
//! yet. So a wrong start costs a run or some bytes, and never gives a wrong result. If those bytes exceed the limit on copies, all needs
//! begin again at nothing.
//!
//! Of a large value, [`Need::Value`] fetches only a [partial copy](crate::partial_copy).
//!
//! | The commands on the key | weft fetches |
//! |---|---|
//! | none | nothing; it only locks a declared key |
//! | DEL, UNLINK, EXISTS, and those that read or set the expiry | the expiry; the copy is an empty string |
//! | any other | the value, or a part of a large one |
//!
//! A declared key begins at what earlier calls through this weft have needed at its position in KEYS. At a new position the analysis
//! decides. If that cannot tell, as for a function, a call with up to 16 keys gets their values, and a larger one begins with nothing.
//!
//! A new expiry commits as PEXPIREAT or PERSIST. weft fetches the value if that prolongs a life which would end within 15 s.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;

use crate::command::CrossShardCommand;
use crate::copy::image::Name;
use crate::notes::{Guess, Notes};
use crate::profile::Need;

/// The needs of all keys of a computation.
#[derive(Default)]
pub(crate) struct Needs {
    keys: HashMap<Name, Need>,
    /// How many runs have had too little of a key that was locked already.
    misses: u32,
    /// How many undeclared keys have risen from `Expiry` to `Value`.
    tested_and_read: usize,
    /// A script's profile lacks some positions, or has proved wrong. So its runs note what they need of each declared key.
    pub(crate) is_profiling: bool,
    /// A value is fetched because a script was expected to need it.
    has_expected_values: bool,
    /// Needs rise only by what runs have lacked.
    expects_nothing: bool,
}

impl Needs {
    /// The need of `name`, which is the key at `position` of `command`.
    pub(crate) fn of(&mut self, command: &CrossShardCommand, position: usize, name: Name) -> Need {
        let Some(script) = &command.script else { return self.raise(name, Need::Value) };
        if self.expects_nothing {
            return self.raise(name, Need::Nothing);
        }
        let profile = script.profile.borrow();
        let expected = |keys: usize| match &script.plan.opened {
            Some(opened) if opened.contains(&name.1) => Need::Value,
            Some(_) => Need::Expiry,
            // The analysis cannot tell. A few values cost less than another run.
            None if keys <= FEW_KEYS => Need::Value,
            None => Need::Nothing,
        };
        let start = if position < command.declared() {
            let earlier = profile.at(position);
            self.is_profiling |= earlier.is_none();
            earlier.unwrap_or_else(|| expected(command.declared()))
        } else {
            match self.keys.get(&name) {
                Some(Need::Deletion) => Need::Deletion,
                _ if profile.reads_tested_keys => Need::Value,
                _ => expected(command.keys.len()),
            }
        };
        self.has_expected_values |= start == Need::Value;
        self.raise(name, start)
    }

    /// Lets all needs of scripts begin again at nothing. Returns false if that would save no value.
    pub(crate) fn drop_expectations(&mut self) -> bool {
        if !self.has_expected_values {
            return false;
        }
        *self = Self { expects_nothing: true, ..Self::default() };
        true
    }

    /// Raises the needs by the `notes` of a run of `command`. Returns the keys among them that `command` does not have yet.
    pub(crate) fn follow(&mut self, command: &CrossShardCommand, notes: &Notes) -> Vec<Bytes> {
        let positions: HashMap<&[u8], usize> = command.key_names().zip(0..).collect();
        let mut undeclared = Vec::new();
        let mut last_missed = None;
        for lack in &notes.lacks {
            match positions.get(&lack.key[..]) {
                Some(position) => {
                    self.raise_at(command, *position, lack.need);
                    last_missed = Some((*position, lack.need));
                }
                None => {
                    self.raise((command.db, lack.key.clone()), lack.need);
                    if lack.guess != Guess::Earlier {
                        undeclared.push(lack.key.clone());
                    }
                }
            }
        }
        if let Some((position, need)) = last_missed {
            self.read_ahead(command, position, need);
        }
        undeclared
    }

    /// Raises the needs of `names` to their values, also for the later calls of the scripts among `commands`.
    pub(crate) fn require_values(&mut self, commands: &[CrossShardCommand], names: &[Name]) {
        for name in names {
            self.raise(name.clone(), Need::Value);
        }
        let names = HashSet::<(u32, &[u8])>::from_iter(names.iter().map(|(db, key)| (*db, &key[..])));
        for command in commands {
            let Some(script) = &command.script else { continue };
            let mut profile = script.profile.borrow_mut();
            for (position, _) in command.key_names().enumerate().filter(|(_, key)| names.contains(&(command.db, *key))) {
                if position < command.declared() {
                    profile.raise(position, Need::Value);
                } else {
                    profile.reads_tested_keys = true;
                }
            }
        }
    }

    /// Adds to the profile of `command` what a run with these `notes` has needed of its declared keys.
    pub(crate) fn profile(&self, command: &CrossShardCommand, notes: &Notes) {
        let Some(script) = &command.script else { return };
        let mut profile = script.profile.borrow_mut();
        if self.is_profiling && command.declared() > 0 {
            profile.raise(command.declared() - 1, Need::Nothing);
        }
        for (position, need) in &notes.used {
            profile.raise(*position, *need);
        }
    }

    /// A script that ends at each key that it lacks would take a run for each. So from the second such run on, the keys around `position`
    /// rise to its `need` too, and more of them each time.
    fn read_ahead(&mut self, command: &CrossShardCommand, position: usize, need: Need) {
        self.misses += 1;
        if self.misses == 1 {
            return;
        }
        self.is_profiling = true;
        let mut left = READ_AHEAD_GROWTH.saturating_pow(self.misses - 1);
        for at in (position + 1..command.keys.len()).chain((0..position).rev()) {
            let name = command.name_at(at);
            let may_read = command.plan().and_then(|plan| plan.opened.as_ref()).is_none_or(|opened| opened.contains(&name.1));
            let need = if may_read { need } else { need.min(Need::Expiry) };
            let known = self.keys.get(&name).copied().unwrap_or_default();
            if left > 0 && known < need && known != Need::Deletion {
                self.raise_at(command, at, need);
                left -= 1;
            }
        }
    }

    fn raise_at(&mut self, command: &CrossShardCommand, position: usize, need: Need) {
        let name = command.name_at(position);
        if position >= command.declared() && need == Need::Value && self.keys.get(&name) == Some(&Need::Expiry) {
            self.tested_and_read += 1;
            if let Some(script) = &command.script {
                script.profile.borrow_mut().reads_tested_keys |= self.tested_and_read > FEW_KEYS;
            }
        }
        self.raise(name, need);
    }

    /// Returns the need of `name` afterwards.
    fn raise(&mut self, name: Name, need: Need) -> Need {
        let known = self.keys.entry(name).or_default();
        *known = need.max(*known);
        *known
    }
}

const FEW_KEYS: usize = 16;

const READ_AHEAD_GROWTH: usize = 8;
