//! What a server carries out although its memory is full.
//!
//! At `maxmemory` a server refuses the commands that have the flag DENYOOM and carries out the others, because some free memory. Redis 7.0
//! also refuses all commands behind MULTI, and every server refuses scripts without the flag `allow-oom`. Most of weft's requests are one
//! or the other. So weft first sends a request as always. If a server refuses it for its memory, and no command has DENYOOM, weft sends it
//! again. Then it uses a twin of the script that has the flag. While memory is not full that costs nothing.
//!
//! Commands that normally run natively use the script, too. `protocol/native_reply.rs` restores what Lua changes in their replies.
//!
//! A script cannot call a client's script. That one runs in its guard without MULTI (`chain.rs`), and the server decides about it.
//!
//! A command whose reply Lua would change beyond repair gets `OOM`: BITFIELD_RO of more than 53 bits, and in RESP3 module commands. Any
//! other reply with an integer beyond 2^53 is replaced by an error, which says that the command has run.
//!
//! Newer versions of Valkey also refuse SCRIPT LOAD. If such a server has lost a script, weft sends the text with the call, by EVAL.

use bytes::Bytes;
use weft_redis::resp::Proto;

use crate::one_phase::{guarded_answer, lost};
use crate::protocol::{Batch, Script, guarded};
use crate::shards::target::{Attempt, Target};

/// Carries out `batch`, which needs no memory, in one step.
pub(crate) async fn scripted(target: &Target, proto: Proto, batch: &Batch) -> Attempt<Vec<Bytes>> {
    let request = guarded::request_though_full(batch, proto);
    match target.eval(proto, Script::GuardedFull, &request).await {
        Ok(reply) => guarded_answer(&reply, batch),
        Err(error) => lost(error, true),
    }
}
