//! What the analysis knows about a value of a script.

use super::tree::FunctionId;

/// All that an expression may yield, apart from nil and the booleans. A script can neither call, index nor concatenate those, and a
/// server refuses a command that has one among its words.
#[derive(Clone, Debug, Default)]
pub(super) struct Values<'a>(Vec<Value<'a>>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    /// Any string, number or table of the script's own, any function of Lua's libraries, and anything that has escaped.
    Unknown,
    Integer(u32),
    String(Template<&'a [u8]>),
    List(List),
    Function(FunctionId),
    /// The table `redis`.
    Api,
    /// `redis.call` or `redis.pcall`.
    Call,
    /// `_G`.
    Globals,
    Unpack,
    /// `pairs` or `ipairs`, and the function that they return.
    Pairs,
    Next,
    /// `type`.
    Type,
    /// `getmetatable` or `setmetatable`.
    Metatable,
}

/// KEYS or ARGV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum List {
    Keys,
    Arguments,
}

/// A string, in terms of the words of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Template<T> {
    pub(super) pieces: Vec<Piece<T>>,
    /// Anything may follow the pieces.
    pub(super) is_prefix: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece<T> {
    Text(T),
    /// The element at this index, from 1.
    Element(List, u32),
    /// Any element. Only the first piece of a template is of this kind.
    Any(List),
}

impl<'a> Values<'a> {
    /// Adds `value`, and returns whether it is new. `Unknown` replaces strings and numbers, also if they become too many.
    pub(super) fn insert(&mut self, value: Value<'a>) -> bool {
        if self.0.contains(&value) || value.is_data() && self.0.contains(&Value::Unknown) {
            return false;
        }
        if value == Value::Unknown || value.is_data() && self.0.len() >= VALUES_MAX {
            self.0.retain(|other| !other.is_data());
            self.0.push(Value::Unknown);
        } else {
            self.0.push(value);
        }
        true
    }

    /// Adds `others`, and returns whether any is new.
    pub(super) fn merge(&mut self, others: &Self) -> bool {
        let mut has_grown = false;
        for value in others.all() {
            has_grown |= self.insert(value.clone());
        }
        has_grown
    }

    pub(super) fn all(&self) -> &[Value<'a>] {
        &self.0
    }
}

impl<'a> From<Value<'a>> for Values<'a> {
    fn from(value: Value<'a>) -> Self {
        Self(vec![value])
    }
}

impl<'a> Value<'a> {
    pub(super) fn string(piece: Piece<&'a [u8]>) -> Self {
        Self::String(Template { pieces: vec![piece], is_prefix: false })
    }

    /// The piece that is all of this string.
    pub(super) fn piece(&self) -> Option<Piece<&'a [u8]>> {
        match self {
            Self::String(Template { pieces, is_prefix: false }) if pieces.len() == 1 => Some(pieces[0]),
            _ => None,
        }
    }

    /// The string, if the script's text spells it out.
    pub(super) fn constant(&self) -> Option<&'a [u8]> {
        if let Piece::Text(text) = self.piece()? { Some(text) } else { None }
    }

    /// `self .. right`, where no metamethod steps in.
    pub(super) fn concat(&self, right: &Self) -> Self {
        let Self::String(mut joined) = self.clone() else { return Self::Unknown };
        match right {
            Self::String(right) if !joined.is_prefix && !matches!(right.pieces[0], Piece::Any(_)) => {
                joined.pieces.extend(&right.pieces);
                joined.is_prefix = right.is_prefix || joined.pieces.len() > PIECES_MAX;
                joined.pieces.truncate(PIECES_MAX);
            }
            _ => joined.is_prefix = true,
        }
        Self::String(joined)
    }

    fn is_data(&self) -> bool {
        matches!(self, Self::Unknown | Self::Integer(_) | Self::String(_))
    }
}

impl Piece<&[u8]> {
    /// The same without a reference to the script's text.
    pub(super) fn owned(&self) -> Piece<Vec<u8>> {
        match *self {
            Self::Text(text) => Piece::Text(text.to_vec()),
            Self::Element(list, index) => Piece::Element(list, index),
            Self::Any(list) => Piece::Any(list),
        }
    }
}

/// With these bounds, a loop that appends to a string has finitely many values.
const VALUES_MAX: usize = 24;
const PIECES_MAX: usize = 4;
