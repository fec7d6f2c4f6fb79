//! The options of one run in the sandbox.
//!
//! The sandbox gets them as one word with a letter for each, because a server pays for each argument and each table. Its Lua tests an
//! option by its name, as in `find(run.options, constant.may_write, 1, true)`, and the linker fills the letter in.

use bitflags::bitflags;

bitflags! {
    /// What a script may do in one run, and what weft wants to hear of that.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Options: u32 {
        /// The script may write.
        const MAY_WRITE = letter(b'w');
        /// weft reads the notes of its messages. Otherwise the sandbox refuses a PUBLISH.
        const MAY_PUBLISH = letter(b'p');
        /// weft reads the notes of what its caller was denied.
        const NOTES_DENIALS = letter(b'l');

        /// In place: it is no part of a transaction, so it can run again on copies.
        const MAY_START_AGAIN = letter(b'a');
        /// In place: earlier calls have needed copies. So it leaves for them before a write that would be costly to undo.
        const EXPECTS_COPIES = letter(b'r');
        /// In place: it provably keeps to its keys and their groups, and needs no undo log.
        const IS_PROVEN = letter(b'k');
        /// In place: a client may get keyspace notifications. So it tells the wefts whether its writes stay.
        const IS_HEARD = letter(b'h');

        /// On copies: a client monitors what it calls.
        const IS_MONITORED = letter(b'm');
        /// On copies: its data may be made up from the start, so it has a budget.
        const IS_METERED = letter(b'd');
        /// On copies: another command may make it run again.
        const MAY_BE_REPEATED = letter(b'o');
        /// On copies: it notes what it needs of its declared keys.
        const NOTES_USE = letter(b'u');
        /// On copies: it may give undeclared keys the values of similar ones.
        const HAS_STAND_INS = letter(b's');
        /// On copies: it shares a budget with the other calls of its group.
        const IS_IN_GROUP = letter(b'q');
        /// On copies: it may use the reply to a PUBLISH.
        const COUNTS_RECEIVERS = letter(b'c');
        /// On copies, any of these makes all of its commands take the general path.
        const NEEDS_CHECKS = Self::IS_MONITORED.bits() | Self::IS_METERED.bits() | Self::NOTES_USE.bits() | Self::HAS_STAND_INS.bits();
    }
}

impl Options {
    /// The word for the sandbox.
    pub(super) fn letters(self) -> String {
        (b'a'..=b'z').filter(|each| self.bits() & letter(*each) != 0).map(char::from).collect()
    }

    /// The Lua string for the option `name`: its letter, or a pattern for any of several.
    pub(super) fn constant(name: &str) -> Option<String> {
        let letters = Self::from_name(&name.to_ascii_uppercase())?.letters();
        Some(if letters.len() == 1 { format!("'{letters}'") } else { format!("'[{letters}]'") })
    }
}

const fn letter(letter: u8) -> u32 {
    1 << (letter - b'a')
}

#[cfg(test)]
mod tests {
    use bitflags::Flags as _;

    use super::*;

    #[test]
    fn each_option_has_a_letter_of_its_own_and_a_name_in_lua() {
        let single = Options::FLAGS.iter().filter(|option| option.value().letters().len() == 1);
        assert_eq!(single.count(), Options::all().letters().len());
        assert_eq!((Options::MAY_WRITE | Options::IS_PROVEN).letters(), "kw");
        assert_eq!(Options::constant("may_write").as_deref(), Some("'w'"));
        assert_eq!(Options::constant("needs_checks").as_deref(), Some("'[dmsu]'"));
    }
}
