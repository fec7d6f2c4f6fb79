//! Finds the keys among the words of one `redis.call`, once its command is known.

use super::Unproven;
use super::flow::Tuple;
use super::value::{List, Piece, Template, Value, Values};
use crate::command::lua::rule;
use crate::command::{BeginSearch, CommandSpec, FindKeys, KeySpec};

/// The name of a key or a command, in terms of KEYS and ARGV.
pub(super) type Name = Template<Vec<u8>>;

/// What the words of one `redis.call` may be. The first word is the command.
#[derive(Debug)]
pub(super) struct Words {
    leading: Vec<Word>,
    /// What each further word may be, after `unpack`.
    rest: Word,
}

#[derive(Debug)]
struct Word {
    /// Its possible values. `None` if it may be anything.
    names: Option<Vec<Name>>,
    /// Its value, if that is always the same integer.
    integer: Option<u32>,
}

impl Words {
    pub(super) fn of(words: &Tuple<'_>) -> Self {
        Self { leading: words.leading.iter().map(Word::of).collect(), rest: Word::of(&words.rest) }
    }

    /// The keys that these words may name, if their command is `spec`.
    pub(super) fn keys(&self, spec: &'static CommandSpec) -> Result<Vec<&Name>, Unproven> {
        let mut keys = Vec::new();
        // The sandbox goes by the same rules. A rule ends with a digit if it has only ranges of keys, and none among options.
        match rule(spec).as_str() {
            "-" | "M" => return Ok(keys),
            rule if rule.ends_with(|last: char| last.is_ascii_digit()) => {}
            _ => return Err(Unproven::Command(spec.name)),
        }
        for range in spec.keys {
            for word in self.in_range(range).ok_or(Unproven::Command(spec.name))? {
                keys.extend(word.names.as_ref().ok_or(Unproven::ComputedKey)?);
            }
        }
        Ok(keys)
    }

    /// Those of its [keys](Self::keys) that the call is sure to name.
    pub(super) fn certain_keys(&self, spec: &'static CommandSpec) -> Vec<&Name> {
        // The other ranges may cover words that are no keys.
        let exact = spec.keys.iter().filter(|range| matches!(range.find, FindKeys::Range { last_key: -1.., .. }));
        exact.filter_map(|range| self.in_range(range)).flatten().filter_map(Word::only_name).collect()
    }

    /// The words that `range` may cover. `None` if it has no fixed start.
    fn in_range(&self, range: &KeySpec) -> Option<Vec<&Word>> {
        let BeginSearch::Index(begin) = range.begin else { return None };
        let begin = usize::from(begin);
        let (first, past, step) = match range.find {
            // A range that counts from the end may reach any word.
            FindKeys::Range { last_key, step, .. } => (begin, usize::try_from(last_key).map_or(usize::MAX, |last| begin + last + 1), step),
            FindKeys::KeyNum { index, first, step } => {
                let first = begin + usize::from(first);
                match self.leading.get(begin + usize::from(index)).unwrap_or(&self.rest).integer {
                    Some(count) if step == 1 => (first, first.saturating_add(count as usize), step),
                    _ => (first, usize::MAX, step),
                }
            }
            FindKeys::Unknown => return None,
        };
        let mut words = Vec::from_iter(self.leading.iter().take(past).skip(first).step_by(usize::from(step).max(1)));
        if past > self.leading.len() {
            words.push(&self.rest);
        }
        Some(words)
    }
}

impl Word {
    fn of(values: &Values<'_>) -> Self {
        let names = values.all().iter().map(name_of).collect();
        let integer = if let [Value::Integer(integer)] = values.all() { Some(*integer) } else { None };
        Self { names, integer }
    }

    /// Its value, if the words of a call determine that.
    fn only_name(&self) -> Option<&Name> {
        let [name] = self.names.as_deref()? else { return None };
        let is_open = name.is_prefix || matches!(name.pieces[0], Piece::Any(_));
        (!is_open).then_some(name)
    }
}

/// `value` without references into the script's text. `None` unless it is a string.
pub(super) fn name_of(value: &Value<'_>) -> Option<Name> {
    let Value::String(Template { pieces, is_prefix }) = value else { return None };
    Some(Template { pieces: pieces.iter().map(Piece::owned).collect(), is_prefix: *is_prefix })
}

/// Whether `name` is an element of KEYS.
pub(super) fn is_declared(name: &Name) -> bool {
    !name.is_prefix && matches!(name.pieces[..], [Piece::Element(List::Keys, _) | Piece::Any(List::Keys)])
}
