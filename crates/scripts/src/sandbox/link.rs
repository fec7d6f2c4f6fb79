//! Links the sandbox from the modules in `lua/`, and fills in their constants.
//!
//! A server runs the sandbox's text anew at each call. So weft works out beforehand what it can:
//!
//! - For each script, it describes the commands that the text names: where their keys are, and what they touch.
//! - For each call, it finds the beginning of the first key that decides its group. One comparison then accepts a name.
//!
//! weft's own commands never run in a mode that a script has chosen. Each script has a Lua call of its own, so the first three rows end
//! with it, also inside a MULTI. The RESTOREs and the clean-up of a run on copies are outside that call.
//!
//! | State | In the sandbox | In the guard of a chain |
//! |---|---|---|
//! | replication mode | applies to one of the script's commands at a time; each step of an undo has the mode of its write, and a key that was written in two modes is then replicated whole; has no effect on copies | reset before the baton is written |
//! | RESP version | own reads switch to RESP2 and back, or accept both forms | uses no reply that differs |
//! | selected database | only a single server allows another one; notes go to the first | the baton's is selected again |
//! | KEYS, ARGV | read before the script starts | the same |
//! | globals, libraries, their metatables | the server protects them; the tables that replace them hide their metatables | the same protection |
//! | replies, errors and their metatables | the undo log keeps no table that the script gets | reads the script's reply by `rawget` and `next` |
//! | random seed | a script that sets one gets the server's numbers; weft's own seed also rests on a random token | unused |
//! | garbage collector | stays as set, like on any server; a run with a budget may end sooner, and the next has more data | unused |
//! | settings of `cjson` | stay on the shard that ran the script, also after an undo; weft uses only `cmsgpack`, which has none | the same |

use std::sync::OnceLock;

use weft_redis::command::{self, Touch, Writes};
use weft_redis::resp::error_reply::{self, acl};
use weft_routing::route::MARKER_PREFIX;
use weft_routing::slot_map::Mode;
use weft_settings::affinity::Affinity;
use weft_txn::protocol::linker::{Linker, MEMBERS, SCANS};
use weft_txn::protocol::lua_text::code;

use super::options::Options;

/// Which keys a script may use. Each has a module in `lua/scope/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Its declared keys and their groups, where they are.
    Declared,
    /// Copies of any keys.
    Copies,
    /// All keys of a single server, except weft's own.
    Alone,
    /// The same at a server that other pools share. The script may neither list nor flush its keys.
    Shared,
}

impl Scope {
    /// The linked modules, with their line breaks and without the values of their constants. If `is_checked`, they check the caller's rights.
    pub fn linked(self, is_checked: bool) -> String {
        let scope = match self {
            Self::Declared => include_str!("lua/scope/declared.lua"),
            Self::Copies => include_str!("lua/scope/copies.lua"),
            Self::Alone | Self::Shared => include_str!("lua/scope/alone.lua"),
        };
        let acl = if is_checked { include_str!("lua/acl/checked.lua") } else { include_str!("lua/acl/unchecked.lua") };
        Linker::new(LIBRARIES.iter().copied().chain([scope, acl])).link(include_str!("lua/sandbox.lua"))
    }

    /// The sandbox's code, on one line. Only [`AFFINITY`] has no value yet.
    pub(super) fn code(self, is_checked: bool) -> &'static str {
        static CODE: [[OnceLock<String>; 2]; 4] = [const { [const { OnceLock::new() }; 2] }; 4];
        let make = || format!("{HEAD}(function(...) {}end) ", self.with_constants(&code(&self.linked(is_checked))));
        CODE[self as usize][usize::from(is_checked)].get_or_init(make)
    }

    fn with_constants(self, code: &str) -> String {
        let mut pieces = code.split("constant.");
        let mut text = String::from_iter(pieces.next());
        for piece in pieces {
            let rest = piece.trim_start_matches(|letter: char| letter.is_ascii_lowercase() || letter == '_');
            text += &self.constant(&piece[..piece.len() - rest.len()]);
            text += rest;
        }
        text
    }

    /// The Lua expression for `constant.name`.
    fn constant(self, name: &str) -> String {
        match name {
            "affinity" => AFFINITY.to_owned(),
            "internal" => escaped("__weft:"),
            "markers" => escaped(MARKER_PREFIX),
            "own_channel" => escaped(error_reply::MARKER_CHANNEL),
            "is_single_server" => matches!(self, Self::Alone | Self::Shared).to_string(),
            "is_shared" => (self == Self::Shared).to_string(),
            "about_all_keys" => set_of(command::script::ABOUT_ALL_KEYS),
            "shared_server" => quoted(&error_reply::refused("%s", error_reply::SHARED_SERVERS)),
            // A refusal does not tell a longer key, so the script cannot run again with it.
            "longest_key" => "1024".to_owned(),
            "corrected" => format!("{{ {} }}", command::lua_corrections()),
            "deriving" => set_of(command::DERIVING),
            "drawing" => set_of(command::DRAWING),
            "ignoring_content" => set_of(command::IGNORING_CONTENT),
            "counting" => quoted(&Touch::for_lua(Touch::answers_length)),
            "placed" => quoted(&Touch::for_lua(Touch::writes_bytes)),
            "touches" => quoted(&Touch::for_lua(|touch| touch.writes != Writes::Never)),
            "rules" => quoted(&command::lua_rules()),
            "needs" => quoted(&command::lua_needs()),
            _ => Options::constant(name).unwrap_or_else(|| quoted(self.error_text(name))),
        }
    }

    fn error_text(self, name: &str) -> &'static str {
        match name {
            "command" if self == Self::Copies => error_reply::SCRIPT_COMMAND,
            "command" => error_reply::SCRIPT_COMMAND_HERE,
            "denied_by" => acl::SORT_BY,
            "denied_get" => acl::SORT_GET,
            "denied_channel" => acl::SCRIPT_CHANNEL,
            "denied_command" => acl::SCRIPT_COMMAND,
            "denied_database" => acl::SCRIPT_DATABASE,
            "denied_key" => acl::SCRIPT_KEY,
            "key" => error_reply::SCRIPT_KEY,
            "key_hash_tag" => error_reply::SCRIPT_KEY_HASH_TAG,
            "key_no_tag" => error_reply::SCRIPT_KEY_NO_TAG,
            "key_rule" => error_reply::SCRIPT_KEY_RULE,
            "key_tag" => error_reply::SCRIPT_KEY_TAG,
            "own_key" => error_reply::SCRIPT_OWN_KEY,
            "mark" => error_reply::SCRIPT_REFUSED,
            "read_only" => error_reply::READ_ONLY_SCRIPT,
            _ => unreachable!("the sandbox has no constant {name}"),
        }
    }
}

/// The value of [`AFFINITY`]. With static shards a refusal suggests a rule that would help, in a cluster a hash tag.
pub(super) fn affinity_table(affinity: &Affinity, mode: Mode) -> String {
    let patterns = Vec::from_iter(affinity.lua_patterns()).join(", ");
    format!("{{ patterns = {{ {patterns} }}, has_tags = {}, allows_rules = {} }}", affinity.has_tags(), mode == Mode::Static)
}

fn quoted(text: &str) -> String {
    format!("[[{text}]]")
}

/// A Lua string that does not spell out the prefix of weft's names. weft hides script calls that do from MONITOR.
fn escaped(text: &str) -> String {
    format!("\"{}\"", text.replace("__weft:", r"\95_weft:"))
}

fn set_of(names: &[&str]) -> String {
    format!("{{ {} }}", Vec::from_iter(names.iter().map(|name| format!("{name} = true"))).join(", "))
}

/// The only constant that changes while weft runs.
pub(super) const AFFINITY: &str = "constant.affinity";

/// The script gets these locals from the sandbox.
pub(super) const HEAD: &str =
    "local redis, server, _G, loadstring, load, pcall, xpcall, coroutine, setmetatable, math, _weft_step, _weft_rep, _weft_end = ";

const LIBRARIES: &[&str] = &[
    include_str!("lua/lib/argument.lua"),
    include_str!("lua/lib/calls.lua"),
    include_str!("lua/lib/chance.lua"),
    include_str!("lua/lib/copies.lua"),
    include_str!("lua/lib/cursors.lua"),
    include_str!("lua/lib/partial_copies.lua"),
    include_str!("lua/lib/general.lua"),
    include_str!("lua/lib/glob.lua"),
    include_str!("lua/lib/globals.lua"),
    include_str!("lua/lib/group.lua"),
    include_str!("lua/lib/listing.lua"),
    MEMBERS,
    include_str!("lua/lib/meter.lua"),
    include_str!("lua/lib/notes.lua"),
    include_str!("lua/lib/options.lua"),
    include_str!("lua/lib/random.lua"),
    include_str!("lua/lib/replication.lua"),
    include_str!("lua/lib/rules.lua"),
    SCANS,
    include_str!("lua/lib/search.lua"),
    include_str!("lua/lib/shard.lua"),
    include_str!("lua/lib/subscribers.lua"),
    include_str!("lua/lib/undo.lua"),
    include_str!("lua/lib/undo_consumers.lua"),
    include_str!("lua/lib/undo_elements.lua"),
    include_str!("lua/lib/undo_events.lua"),
    include_str!("lua/lib/undo_keys.lua"),
    include_str!("lua/lib/undo_lists.lua"),
    include_str!("lua/lib/undo_restore.lua"),
    include_str!("lua/lib/undo_streams.lua"),
    include_str!("lua/lib/undo_ways.lua"),
];
