//! Which commands a server carries out although its memory is full: those without the flag DENYOOM. `one_phase/full.rs` explains how.

use weft_redis::command::{self, CommandSpec, Flags, Handling};
use weft_redis::resp::Request;

use super::batch::{Batch, Command, Kind};
use super::native_reply;
use super::script::fits_script;

/// Whether `batch` can run by a script while the server's memory is full, and gets its usual replies that way.
pub(crate) fn needs_no_memory(batch: &Batch) -> bool {
    let is_lossy = |command: &Command| matches!(command.kind, Kind::Native(proto) if native_reply::is_lossy(&command.request, proto));
    let others = batch.commands.iter().filter(|command| command.kind != Kind::Lean);
    can_run(others.map(|command| &command.request), |spec| !spec.flags.contains(Flags::DENYOOM)) && !batch.commands.iter().any(is_lossy)
}

/// Whether a script can carry out all of `commands`, and `suits` holds for each.
pub(crate) fn can_run<'a>(mut commands: impl Iterator<Item = &'a Request>, suits: impl Fn(&CommandSpec) -> bool) -> bool {
    commands.all(|request| {
        command::lookup(request)
            .is_ok_and(|spec| is_callable(spec) && suits(spec) && (fits_script(request) || DIVISIBLE.contains(&spec.name)))
    })
}

/// Whether a script can call the command. Redis 7.0 forbids the blocking pops there, and `lua/lib/commands.lua` has stand-ins for them.
fn is_callable(spec: &CommandSpec) -> bool {
    let is_pop = spec.flags.contains(Flags::BLOCKING) && spec.is_write();
    (is_pop || !spec.flags.contains(Flags::NOSCRIPT)) && spec.handling != Handling::Script
}

/// The commands that `lua/lib/commands.lua` splits if they are too long for a script: each deletes what it names.
const DIVISIBLE: [&str; 5] = ["del", "unlink", "hdel", "srem", "zrem"];
