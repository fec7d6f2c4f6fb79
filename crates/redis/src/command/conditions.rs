//! The grammar of `EXEC [IFEQ key value | IFNE key value | NX key | XX key] …`, as Valkey 9.2 has it.
//!
//! EXEC is refused for a syntax error, and for a key that the user may not read. `watch_keys_max` limits the number of conditions, and
//! their size counts towards `queue_bytes_max`. A flush cannot have conditions. An unmet condition breaks up its group commit, unless all
//! members share it.

use bytes::Bytes;

use super::keys::{Access, KeyError, KeyRef, Keys};
use crate::resp::Request;

/// What a condition demands of its key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Test {
    /// NX: the key does not exist.
    Absent,
    /// XX: the key exists, with any type.
    Present,
    /// IFEQ: the key is this string.
    Equal(Bytes),
    /// IFNE: the key is another string, or does not exist.
    Unequal(Bytes),
}

/// The conditions of `exec`, each with the index of its key. `None` if they are malformed.
pub fn conditions(exec: &Request) -> Option<Vec<(usize, Test)>> {
    let (mut found, mut words) = (Vec::new(), 1..exec.argc());
    while let Some(at) = words.next() {
        let (key, is) = (words.next()?, |word: &[u8]| exec.arg(at).eq_ignore_ascii_case(word));
        let test = match () {
            () if is(b"NX") => Test::Absent,
            () if is(b"XX") => Test::Present,
            () if is(b"IFEQ") => Test::Equal(exec.arg_bytes(words.next()?)),
            () if is(b"IFNE") => Test::Unequal(exec.arg_bytes(words.next()?)),
            () => return None,
        };
        found.push((key, test));
    }
    Some(found)
}

pub(super) fn keys(exec: &Request, keys: &mut Keys) -> Result<(), KeyError> {
    keys.extend(conditions(exec).ok_or(KeyError::Syntax)?.iter().map(|(key, _)| KeyRef { index: *key as u32, access: Access::Read }));
    Ok(())
}
