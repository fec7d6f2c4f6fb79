//! Which arguments of a command must not be shown to other clients. Everything that shows a client's arguments takes them from here.
//!
//! It hides all that any of Redis 7.0 to 8 and Valkey 9 hides. It also hides them in malformed commands, and in a command that is the
//! argument of another one, where those servers do not.

use crate::resp::Request;

/// The arguments of `request`, including its name, with `(redacted)` in place of passwords and user names.
pub fn redacted(request: &Request) -> impl Iterator<Item = &[u8]> {
    let start = innermost_command(request);
    let show = move |(index, arg)| if index > start && is_secret(request, start, index) { REDACTED } else { arg };
    request.args_from(0).enumerate().map(show)
}

/// The index of the name of the command that `request` asks about, or 0 if it asks about none.
fn innermost_command(request: &Request) -> usize {
    let mut start = 0;
    while let Some((.., length)) = WRAPPERS.iter().find(|(name, sub, _)| is(request, start, name) && is(request, start + 1, sub)) {
        start += length;
    }
    start
}

/// Whether the argument at `index` is a secret of the command whose name is at `start`.
fn is_secret(request: &Request, start: usize, index: usize) -> bool {
    let position = index - start;
    let is_command = |name: &str| is(request, start, name);
    let is_subcommand = |name: &str| position >= 2 && is(request, start + 1, name);
    let follows = |option: &str, distance: usize| position > distance && is(request, index - distance, option);
    if is_command("hello") {
        follows("auth", 1) || follows("auth", 2)
    } else if is_command("migrate") {
        follows("auth", 1) || follows("auth2", 1) || follows("auth2", 2)
    } else if is_command("acl") {
        is_subcommand("setuser") || is_subcommand("getuser") || is_subcommand("deluser")
    } else if is_command("config") {
        is_subcommand("set") && PARAMETERS.iter().any(|parameter| follows(parameter, 1))
    } else {
        is_command("auth")
    }
}

fn is(request: &Request, index: usize, word: &str) -> bool {
    index < request.argc() && request.arg(index).eq_ignore_ascii_case(word.as_bytes())
}

const REDACTED: &[u8] = b"(redacted)";

/// The subcommands that take another command, and the number of arguments before that one.
const WRAPPERS: [(&str, &str, usize); 4] =
    [("weft", "explain", 2), ("command", "getkeys", 2), ("command", "getkeysandflags", 2), ("acl", "dryrun", 3)];

/// The parameters that the servers flag as sensitive.
const PARAMETERS: [&str; 7] =
    ["requirepass", "masterauth", "masteruser", "primaryauth", "primaryuser", "tls-key-file-pass", "tls-client-key-file-pass"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_secrets_are_hidden() {
        for command in [
            "Auth ? ?",
            "HELLO 3 auth ? ? SETNAME name",
            "MIGRATE host 1 key 0 5 AUTH ? COPY",
            "MIGRATE host 1 key 0 5 AUTH2 ? ? KEYS a",
            "acl SetUser ? ? ?",
            "ACL DELUSER ? ?",
            "ACL GETUSER ?",
            "ACL CAT admin",
            "CONFIG SET maxmemory 1 RequirePass ? primaryauth ? timeout 0",
            "CONFIG GET requirepass timeout",
            "WEFT EXPLAIN ACL DRYRUN app COMMAND GETKEYS AUTH ?",
            "ACL DRYRUN",
            "GET auth x",
        ] {
            let request = Request::new(&Vec::from_iter(command.split(' ')));
            let shown = Vec::from_iter(redacted(&request)).join(&b' ');
            assert_eq!(String::from_utf8_lossy(&shown), command.replace('?', "(redacted)"));
        }
    }
}
