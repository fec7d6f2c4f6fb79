//! Repeats a command that derives a key from others, such as RENAME or SUNIONSTORE, without those other keys.
//!
//! They may be at another participant, or expire before commit. So the run notes the result. At commit, that goes under an internal name,
//! and the same command takes it from there unchanged: the union of one set is that set. The server then sends the command's own events.
//! No search of a geospatial index leaves it unchanged, so for those the run notes the source.
//!
//! `crates/ops/src/backup/pending.rs` knows these commands, and turns them into writes of the key itself.

use weft_redis::command::{Access, DERIVING};
use weft_redis::resp::Request;

use crate::call::Call;
use crate::command::CrossShardCommand;
use crate::copy::image::{Image, Name, Words, digits, with_key};

/// A call that has derived a key.
pub(super) struct Derivation {
    pub(super) name: &'static str,
    /// For a geospatial search: its words, and the position of its source.
    search: Option<(Words, usize)>,
    /// What the run has noted.
    pub(super) value: Option<Image>,
}

impl Derivation {
    /// `None` if the run has not noted the value for `call`.
    pub(super) fn of(call: &Call) -> Option<Self> {
        let source_at = if call.name == "geosearchstore" { 2 } else { 1 };
        let words = || (0..call.argc()).map(|at| call.request.arg_bytes(at)).collect();
        Some(Self { name: call.name, search: call.name.starts_with("geo").then(|| (words(), source_at)), value: call.derived.clone()? })
    }

    /// The commands that repeat it for `key`. No key has the internal name `spare`, and the run has ended at `now_ms`.
    pub(super) fn requests(self, key: &[u8], spare: &[u8], now_ms: i64) -> Vec<Request> {
        // An empty result deletes the key.
        let Some(value) = self.value else { return vec![with_key(&["DEL"], key)] };
        if matches!(self.name, "restore" | "move") {
            return value.requests(key);
        }
        let expires_ms = value.expires_ms;
        let mut requests = Image { expires_ms: 0, ..value }.requests(spare);
        if expires_ms > 0 {
            // A time that has passed by commit would delete the value, and the key would keep its former one.
            let least_ms = (expires_ms - now_ms).clamp(LIFE_MS_MIN, super::IMMINENT_MS);
            requests.push(Request::new(&[b"PEXPIRE", spare, &digits(least_ms)]));
            requests.push(Request::new(&[b"PEXPIREAT", spare, &digits(expires_ms), b"GT"]));
        }
        requests.push(match self.search {
            Some((mut words, source_at)) => {
                words[source_at] = spare.to_vec().into();
                Request::new(&words)
            }
            None => transfer(self.name, spare, key),
        });
        requests.push(with_key(&["UNLINK"], spare));
        requests
    }
}

/// Whether the command `name` derives a key. No script on copies can call MOVE.
pub(super) fn is_derivation(name: &str) -> bool {
    DERIVING.contains(&name) || name == "move"
}

/// The key whose value a run has to note after `command`, if that derives a key. `calls.lua` makes the same choice for scripts.
pub(crate) fn noted_key(command: &CrossShardCommand) -> Option<Name> {
    if !is_derivation(command.spec.name) {
        return None;
    }
    let written = command.keys.iter().rposition(|(key, _)| key.access == Access::Write)?;
    let source = command.keys.iter().position(|(key, _)| key.access != Access::Write);
    Some(command.name_at(if command.spec.name.starts_with("geo") { source? } else { written }))
}

/// The command `name` in a form that gives `key` just the value of `source`.
pub(crate) fn transfer(name: &str, source: &[u8], key: &[u8]) -> Request {
    let command = name.to_ascii_uppercase();
    let command = command.as_bytes();
    match name {
        "rename" | "renamenx" => Request::new(&[b"RENAME", source, key]),
        "copy" => Request::new(&[command, source, key, b"REPLACE"]),
        "bitop" => Request::new(&[command, b"OR", key, source]),
        "sort" => Request::new(&[command, source, b"BY", b"nosort", b"STORE", key]),
        "zrangestore" => Request::new(&[command, key, source, b"0", b"-1"]),
        "zdiffstore" | "zinterstore" | "zunionstore" => Request::new(&[command, key, b"1", source]),
        // PFMERGE also reads the key, whose registers the source has too.
        _ => Request::new(&[command, key, source]),
    }
}

/// The clock of Redis 7.0 runs during a command, which would take a shorter time for passed.
const LIFE_MS_MIN: i64 = 10;
