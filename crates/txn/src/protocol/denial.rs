//! Commands that a server refuses to queue after MULTI: it lacks them, has renamed them, or forbids them to weft's user.
//!
//! On one server such a command aborts its whole transaction. Inside a script it only fails. So every script that runs or stages a client's
//! commands asks the server first (`lua/lib/rights.lua`), and answers with the server's words for the refusal.

use bytes::Bytes;
use weft_redis::command::has_newer_arity;
use weft_redis::resp::{Request, is_error};
use weft_routing::route::Routed;

use super::Script;

/// Whether `error`, with or without its leading `-`, says that a script has run nothing because the server would refuse a command.
pub fn is_denial(error: &[u8]) -> bool {
    let text = error.strip_prefix(b"-").unwrap_or(error);
    NEVER_RAN.iter().chain([&WRONG_ARITY]).any(|start| text.starts_with(start))
}

/// Whether `error` says that weft's user lacks a right: for a request, for a command in a script, or for an EXEC.
pub(crate) fn is_for_right(error: &[u8]) -> bool {
    ["NOPERM ", "ACL failure in script", "The user executing the script"]
        .iter()
        .any(|words| memchr::memmem::find(error, words.as_bytes()).is_some())
}

/// The reply of a server that forbids the command `name`.
pub(crate) fn of(name: &str) -> Bytes {
    format!("-NOPERM this user has no permissions to run the '{name}' command\r\n").into()
}

/// What tells by the reply to `command`, outside MULTI, that the server has refused it.
pub(crate) fn test_for(command: &Routed) -> fn(&[u8]) -> bool {
    match command.spec.name {
        // A script may reply anything.
        _ if command.is_script() => |_| false,
        // Other commands, and these with still more words, complain of their arguments' number when they run, too.
        "zrank" | "zrevrank" if command.request.argc() > 4 => never_ran,
        _ if has_newer_arity(&command.request) => |reply| is_error(reply) && is_denial(reply),
        _ => never_ran,
    }
}

fn never_ran(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").is_some_and(|text| NEVER_RAN.iter().any(|start| text.starts_with(start)))
}

/// The request that asks whether the server would queue `commands`, which have no keys. Only a subcommand or a channel matters among their
/// arguments.
pub(crate) fn request(commands: &[&Request]) -> Request {
    let counts: Vec<String> = commands.iter().map(|command| command.argc().to_string()).collect();
    let mut args: Vec<&[u8]> = Vec::new();
    for (command, count) in commands.iter().zip(&counts) {
        args.push(count.as_bytes());
        args.extend(command.args_from(0).enumerate().map(|(index, arg)| if index < 2 { arg } else { b"" }));
    }
    Script::Vet.call(&[""; 0], &args)
}

const NEVER_RAN: [&[u8]; 3] = [b"ERR unknown command ", b"ERR unknown subcommand '", b"NOPERM "];
const WRONG_ARITY: &[u8] = b"ERR wrong number of arguments for ";
