//! Lets a shard count a script's error once, although weft repeats the script's run.
//!
//! `INFO errorstats` takes the counts of a script's own error codes from the shards. A script may fail only because its run has taken a
//! key for absent. In a group, one call that needs a further key also makes the others repeat their errors. In these two cases the sandbox
//! keeps the compute shard from counting the errors that a script returns (`crates/scripts/src/sandbox/lua/lib/muted_errors.lua`), and weft has it count
//! those of the last run. The shard counts an error that is raised in each run, so a script that may raise its own codes joins no group.

use weft_redis::resp::{Proto, Request};
use weft_routing::route::INTERNAL_PREFIX;
use weft_shards::upstream::read_node;

use crate::computations::Computations;
use crate::worked::Worked;

impl Computations {
    /// Has the compute shard of the run `worked` count its muted errors. No request waits for that, and a failure only loses the counts.
    pub(super) fn count_muted_errors(&self, worked: &Worked) {
        let mut texts = worked.notes.values().flat_map(|notes| &notes.muted_errors).peekable();
        let Some(place) = texts.peek().and(worked.place) else { return };
        let Some(node) = self.shards.upstreams.primary(place.shard) else { return };
        // With that prefix among the arguments, MONITOR hides the call.
        let head: [&[u8]; 4] = [b"EVAL", REPLY_ERRORS, b"0", INTERNAL_PREFIX];
        let request = Request::new(&Vec::from_iter(head.into_iter().chain(texts.map(|text| &text[..]))));
        self.shards.spawn(async move {
            let _ = read_node(&node, place.db, Proto::Resp2, &[request]).await;
        });
    }
}

/// Replies with one error for each text. It has no keys and writes nothing, so a full server or a moving slot does not refuse it.
const REPLY_ERRORS: &[u8] =
    b"#!lua flags=no-writes\nlocal errors = {} for index = 2, #ARGV do errors[index - 1] = { err = ARGV[index] } end return errors";
