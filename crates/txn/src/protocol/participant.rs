//! The unit inside which Redis itself runs several keys atomically.

use std::fmt::{self, Write};
use std::str::FromStr;
use std::sync::Arc;

use weft_redis::slot::Slot;

use super::Malformed;

/// A slot in a database of a cluster, or a database of a static shard.
///
/// It is not a node: the slots of a node can move apart between prepare and commit. `Ord` is the global order in which ordered attempts
/// prepare.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Participant {
    /// A slot of a cluster, and a database. Its text form is `s` and the slot's number; `:db` follows unless the database is 0.
    Slot(Slot, u32),
    /// A database of a static shard. Its text form is `name/db`.
    Shard {
        /// The shard's name in the configuration: no space, no slash.
        name: Arc<str>,
        /// The database's number.
        db: u32,
    },
}

impl Participant {
    /// Its slot, if it is of a cluster.
    #[inline]
    pub(crate) fn slot(&self) -> Option<Slot> {
        match self {
            Self::Slot(slot, _) => Some(*slot),
            Self::Shard { .. } => None,
        }
    }

    /// Writes its text form. Every transaction needs it, and a format string takes several times as long.
    fn write(&self, out: &mut impl Write) -> fmt::Result {
        let (name, mark, number) = match self {
            Self::Slot(slot, 0) => ("", "s", slot.index() as u32),
            Self::Slot(slot, db) => return write!(out, "s{}:{db}", slot.index()),
            Self::Shard { name, db } => (&name[..], "/", *db),
        };
        [name, mark, itoa::Buffer::new().format(number)].into_iter().try_for_each(|part| out.write_str(part))
    }
}

impl fmt::Display for Participant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f)
    }
}

impl FromStr for Participant {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        let participant = match text.split_once('/') {
            Some((name, db)) => Self::Shard { name: name.into(), db: db.parse().map_err(|_| Malformed)? },
            None => {
                let (slot, db) = text.split_once(':').unwrap_or((text, "0"));
                let index = slot.strip_prefix('s').and_then(|index| index.parse().ok());
                Self::Slot(index.and_then(Slot::new).ok_or(Malformed)?, db.parse().map_err(|_| Malformed)?)
            }
        };
        let empty_name = text.starts_with('/') || text.contains(char::is_whitespace);
        if !empty_name && participant.to_string() == text { Ok(participant) } else { Err(Malformed) }
    }
}

/// The list of a transaction's participants, as its records store it.
pub fn participants_text<'a>(participants: impl IntoIterator<Item = &'a Participant>) -> String {
    let mut text = String::with_capacity(64);
    for participant in participants {
        if !text.is_empty() {
            text.push(' ');
        }
        // Writing to a string cannot fail.
        let _ = participant.write(&mut text);
    }
    text
}

/// Reads what [`participants_text`] wrote.
pub fn parse_participants(text: &str) -> Result<Vec<Participant>, Malformed> {
    text.split(' ').map(str::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_survives_its_text_form() {
        let list = vec![
            Participant::Slot(Slot::of(b"foo"), 0),
            Participant::Slot(Slot::of(b"123456789"), 0),
            Participant::Slot(Slot::of(b"123456789"), 9),
            Participant::Shard { name: "s1".into(), db: 0 },
            Participant::Shard { name: "east-2".into(), db: 15 },
        ];
        assert_eq!(participants_text(&list), "s12182 s12739 s12739:9 s1/0 east-2/15");
        assert_eq!(parse_participants(&participants_text(&list)), Ok(list));
    }

    #[test]
    fn any_other_text_is_no_participant() {
        for text in
            ["", "s", "s16384", "s01", "s-1", "s+1", "s1:", "s1:0", "s1:01", "s1:2:3", "x1", "/0", "a/", "a/01", "a/b/0", "a b/0", "a/0 "]
        {
            assert_eq!(text.parse::<Participant>(), Err(Malformed), "{text:?}");
        }
    }
}
