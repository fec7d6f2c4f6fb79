//! What weft knows about commands: one table, and what follows from it.
//!
//! A request is looked up here once, by name. The columns of its row say where it goes, whether it needs a lock, and
//! whether it may run in a script. The table has every command of Redis 7.0 and of
//! Valkey 9. That includes those that weft refuses, because an unknown command and an unsupported one are different errors. weft learns any
//! other command from the shards when a client first sends it.

mod columns;
mod conditions;
mod effect;
mod eviction;
mod keys;
mod learnt;
mod lookup;
mod lua;
mod needs;
mod row;
pub mod script;
mod secrets;
mod sort;
mod spec;
mod special;
mod table;
mod touch;

pub use columns::{Handling, ReRead, Scope, ScriptReply, SplitKind, Survey};
pub use conditions::{Test, conditions};
pub use effect::{Effect, effect};
pub use eviction::is_harmless_write;
pub use keys::{Access, KeyError, KeyRef, Keys, keys, without_keys};
pub use learnt::{UNKNOWN, blocks_connection, learn, question};
pub use lookup::{LookupError, all, index_of, lookup, named};
pub use lua::{DERIVING, DRAWING, IGNORING_CONTENT, lua_corrections, lua_description, lua_needs, lua_rules};
pub use needs::{Needed, Needs, needs};
pub use secrets::redacted;
pub use sort::{Arranged, Known, Lookup, Pattern, Sort, Source};
pub use spec::{
    BeginSearch, Categories, CommandSpec, FindKeys, Flags, KeyFlags, KeySpec, MultiKeyClass, Output, RequestPolicy, ResponsePolicy, Tips,
};
pub use special::{
    RESTORE_THOUGH_FULL, has_newer_arity, is_mset, is_plain_set, is_unbounded_read, may_wait, reads_each_stream_alone, returns_data,
    sort_patterns, waits_for_servers, with_least_wait,
};
pub use touch::{Part, Touch, ValueType, Writes};
