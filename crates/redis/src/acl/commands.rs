//! Which commands a selector allows: a bit for each command of the table, rules for the others.
//!
//! weft may learn of a command after the rules were set, so it keeps those that may concern one: rules about categories, containers and
//! commands outside the table. A command for which the shards name no category may be in any. So it is denied if anything is denied, unless a
//! rule allows it by name and no category is denied after that.

use std::collections::BTreeMap;
use std::fmt;

use crate::command::{self, Categories, CommandSpec};
use crate::resp::Request;

/// Allowed commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Commands {
    /// A bit for each row of [`command::all`].
    bits: [u64; WORDS],
    /// Whether commands are allowed that the table does not have: those of modules and of later servers.
    future: bool,
    /// The rules that may concern such commands, in their order. The last one that fits counts.
    later: Vec<(Target, bool)>,
    /// Commands that are allowed only with one of these first arguments, in lower case. By the command's name.
    first_args: BTreeMap<&'static str, Vec<String>>,
}

/// What a rule is about, in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A command with its subcommands, or a subcommand.
    Command(String),
    Category(String),
}

impl fmt::Display for Target {
    /// As in a rule, without the sign.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(name) => f.write_str(name),
            Self::Category(name) => write!(f, "@{name}"),
        }
    }
}

/// Room for more commands than the table has; a test compares.
const WORDS: usize = 8;

impl Commands {
    /// All commands, or none.
    pub(super) fn all(allowed: bool) -> Self {
        let bits = [if allowed { u64::MAX } else { 0 }; WORDS];
        Self { bits, future: allowed, later: Vec::new(), first_args: BTreeMap::new() }
    }

    /// Whether every command is allowed, later ones included.
    pub(super) fn is_all(&self) -> bool {
        self.future && self.later.iter().all(|(_, allowed)| *allowed) && self.bits == [u64::MAX; WORDS]
    }

    /// Whether they include all that `former` allows. For commands that weft has not met, only the rules can be compared.
    pub(super) fn cover(&self, former: &Self) -> bool {
        let keeps = |spec: &'static CommandSpec| {
            let keeps_first = |first: &String| self.firsts(spec).any(|own| own == first);
            self.has(spec) || !former.has(spec) && former.firsts(spec).all(keeps_first)
        };
        let has_new_denial = self.later.iter().any(|rule| !rule.1 && !former.later.contains(rule));
        let has_lost_grant = former.later.iter().any(|rule| rule.1 && !self.later.contains(rule));
        let keeps_unknown = (self.future || !former.future) && !has_new_denial && !has_lost_grant;
        self.is_all() || keeps_unknown && command::all().chain(CommandSpec::learnt()).all(keeps)
    }

    /// Whether later commands are allowed.
    pub(super) fn has_future(&self) -> bool {
        self.future
    }

    /// Whether `spec` is allowed, whatever its arguments are.
    pub(super) fn has(&self, spec: &'static CommandSpec) -> bool {
        match command::index_of(spec) {
            Some(index) => self.bits[index / BITS] >> (index % BITS) & 1 == 1,
            None => self.has_learnt(spec),
        }
    }

    /// The same for a command that the table does not have.
    fn has_learnt(&self, spec: &CommandSpec) -> bool {
        let categories = spec.reported_categories;
        let fits = |(target, allowed): &&(Target, bool)| match target {
            Target::Command(name) => is_part(spec.name, name),
            Target::Category(_) if categories.is_empty() => !allowed,
            Target::Category(name) => categories.contains(&&name[..]),
        };
        match self.later.iter().rev().find(fits) {
            Some((_, allowed)) => *allowed,
            None if categories.is_empty() => self.is_all(),
            None => self.future,
        }
    }

    /// Whether `request`, whose command is `spec`, is allowed.
    pub(super) fn admit(&self, spec: &'static CommandSpec, request: &Request) -> bool {
        self.has(spec)
            || request.args_from(1).next().is_some_and(|arg| self.firsts(spec).any(|first| arg.eq_ignore_ascii_case(first.as_bytes())))
    }

    /// The first arguments with which `spec` is allowed although it is not otherwise.
    pub(super) fn firsts(&self, spec: &CommandSpec) -> impl Iterator<Item = &String> {
        self.first_args.get(spec.name).into_iter().flatten()
    }

    /// Allows or forbids `spec` and its subcommands.
    pub(super) fn change(&mut self, spec: &'static CommandSpec, allowed: bool) {
        self.set(spec, allowed);
        // The shards may have more subcommands than the table.
        if command::index_of(spec).is_none() || !spec.subcommands.is_empty() {
            self.change_named(spec.name, allowed);
        }
    }

    /// Allows or forbids the command `name` and its subcommands, as far as the table does not have them. `name` is in lower case.
    pub(super) fn change_named(&mut self, name: &str, allowed: bool) {
        self.later.retain(|(target, _)| !matches!(target, Target::Command(other) if is_part(other, name)));
        // Only a rule with its name allows a command without categories, also after a denial that is still to come.
        let is_in_table = command::named(name.as_bytes()).and_then(command::index_of).is_some();
        if allowed && !is_in_table || self.changes_later_ones(allowed) {
            self.later.push((Target::Command(name.to_owned()), allowed));
        }
    }

    /// Allows or forbids all commands in the category `name`.
    pub(super) fn change_category(&mut self, name: &str, allowed: bool) {
        in_category(name).into_iter().for_each(|spec| self.set(spec, allowed));
        let category = Target::Category(name.to_owned());
        self.later.retain(|(target, _)| *target != category);
        if self.changes_later_ones(allowed) {
            self.later.push((category, allowed));
        }
    }

    /// Whether a rule that says `allowed` can make a difference for a command that the table does not have.
    fn changes_later_ones(&self, allowed: bool) -> bool {
        allowed != self.future || self.later.iter().any(|(_, other)| *other != allowed)
    }

    /// Allows `spec` with the first argument `arg`.
    pub(super) fn add_first_arg(&mut self, spec: &'static CommandSpec, arg: &str) {
        let (firsts, arg) = (self.first_args.entry(spec.name).or_default(), arg.to_ascii_lowercase());
        if !firsts.contains(&arg) {
            firsts.push(arg);
        }
    }

    /// The rules that may concern commands that the table does not have, in their order.
    pub(super) fn later(&self) -> &[(Target, bool)] {
        &self.later
    }

    /// How many bytes the names and arguments in it take.
    pub(super) fn len(&self) -> usize {
        let names = self.later.iter().map(|(Target::Command(name) | Target::Category(name), _)| name);
        names.chain(self.first_args.values().flatten()).map(|text| text.len() + size_of::<String>()).sum()
    }

    /// Sets the bits of `spec` and its subcommands.
    fn set(&mut self, spec: &'static CommandSpec, allowed: bool) {
        self.first_args.remove(spec.name);
        for index in std::iter::once(spec).chain(spec.subcommands).filter_map(command::index_of) {
            let (word, bit) = (&mut self.bits[index / BITS], 1 << (index % BITS));
            if allowed { *word |= bit } else { *word &= !bit }
        }
    }
}

/// The names of all categories: those of the table, then those that only the shards have.
pub fn categories() -> Vec<&'static str> {
    let mut names: Vec<&str> = CATEGORIES.iter().map(|(name, _)| *name).collect();
    for name in CommandSpec::learnt().into_iter().flat_map(|spec| spec.reported_categories) {
        if !names.contains(name) {
            names.push(name);
        }
    }
    names
}

/// The commands in the category `name`, which is in lower case: those of the table, then those that were learnt so far.
pub fn in_category(name: &str) -> Vec<&'static CommandSpec> {
    let category = CATEGORIES.iter().find(|(other, _)| *other == name).map_or(Categories::empty(), |(_, category)| *category);
    let learnt = CommandSpec::learnt().into_iter().filter(|spec| spec.reported_categories.contains(&name));
    command::all().filter(|spec| spec.categories().intersects(category)).chain(learnt).collect()
}

/// Whether `name` is `container` or one of its subcommands.
fn is_part(name: &str, container: &str) -> bool {
    name.strip_prefix(container).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
}

const BITS: usize = u64::BITS as usize;

/// The categories of the table's commands, in the order in which Redis lists them.
const CATEGORIES: &[(&str, Categories)] = &[
    ("keyspace", Categories::KEYSPACE),
    ("read", Categories::READ),
    ("write", Categories::WRITE),
    ("set", Categories::SET),
    ("sortedset", Categories::SORTEDSET),
    ("list", Categories::LIST),
    ("hash", Categories::HASH),
    ("string", Categories::STRING),
    ("bitmap", Categories::BITMAP),
    ("hyperloglog", Categories::HYPERLOGLOG),
    ("geo", Categories::GEO),
    ("stream", Categories::STREAM),
    ("pubsub", Categories::PUBSUB),
    ("admin", Categories::ADMIN),
    ("fast", Categories::FAST),
    ("slow", Categories::SLOW),
    ("blocking", Categories::BLOCKING),
    ("dangerous", Categories::DANGEROUS),
    ("connection", Categories::CONNECTION),
    ("transaction", Categories::TRANSACTION),
    ("scripting", Categories::SCRIPTING),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_a_bit_for_each_command() {
        assert!(command::all().count() <= WORDS * BITS);
    }
}
