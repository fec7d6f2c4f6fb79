//! Whether the text of a script alone shows that it uses no other keys than those in KEYS.
//!
//! Such a script needs no supervision while it runs. Only the plainest scripts are recognised:
//!
//! - Each call names its command by a string.
//! - The command has one key, and that is `KEYS[…]` with a number or a name between the brackets.
//! - KEYS itself is never changed or passed on.
//! - Nothing in the text can bring in code or `redis` from elsewhere.
//!
//! Any other script counts as not recognised, which costs a little time and never correctness. The text is not parsed. Comments and strings
//! are checked like code, which can only refuse more.

use super::learnt;
use super::lookup::{LookupError, all};
use super::lua::rule;
use super::spec::{CommandSpec, Flags};
use crate::resp::Request;

/// Whether the script `source` is such a script.
pub fn uses_keys_literally(source: &[u8]) -> bool {
    let has = |word: &str| memchr::memmem::find(source, word.as_bytes()).is_some();
    let all = |word: &str, is_plain: &dyn Fn(&[u8], &[u8]) -> bool| {
        memchr::memmem::find_iter(source, word.as_bytes()).all(|at| is_plain(&source[..at], &source[at + word.len()..]))
    };
    // Servers protect their globals. A script that tries to change one must get the server's own error.
    let is_protected = |before: &[u8], rest: &[u8]| is_assigned(rest) || before.ends_with(b"metatable(");
    !ELSEWHERE.iter().any(|word| has(word))
        && all("_G", &is_protected)
        && all("metatable", &|_, rest| rest.starts_with(b"(_G"))
        && all("redis", &|_, rest| is_plain_use(rest))
        && all("KEYS", &is_plain_key)
}

/// Whether the script `source` may call a command that only reads: it does so, or weft does not recognise all of its calls.
pub fn may_read(source: &[u8]) -> bool {
    let writes = |at: usize| {
        let rest = &source[at + b"redis".len()..];
        let Some((word, rest)) = member(rest) else { return false };
        let command = is_call(word).then(|| called(rest).and_then(|(command, _)| find(command)));
        is_harmless(word) || command.flatten().is_some_and(|spec| spec.subcommands.is_empty() && !spec.flags.contains(Flags::READONLY))
    };
    ELSEWHERE.iter().chain(&["_G"]).any(|word| memchr::memmem::find(source, word.as_bytes()).is_some())
        || !memchr::memmem::find_iter(source, b"redis").all(writes)
}

/// The requests that ask a shard about commands that `source` calls by name and that weft does not know yet.
pub fn questions(source: &[u8]) -> Vec<Request> {
    let calls = memchr::memmem::find_iter(source, b"call").filter_map(|at| called(&source[at + b"call".len()..]));
    let unknown = calls.filter(|(name, _)| find(name).is_none());
    let asked = unknown.filter_map(|(name, _)| learnt::question(&Request::new(&[name]), LookupError::Unknown));
    asked.take(QUESTIONS_MAX).collect()
}

/// Scripts call few commands. One that calls many which no server knows fails anyway.
const QUESTIONS_MAX: usize = 16;

/// The name in `("name"`, if `rest` begins so, and the text after it.
fn called(rest: &[u8]) -> Option<(&[u8], &[u8])> {
    let (quote @ (b'\'' | b'"'), rest) = after(rest, b"(")?.trim_ascii_start().split_first()? else { return None };
    let end = rest.iter().position(|byte| !(is_of_name(*byte) || b".-".contains(byte)))?;
    let (name, rest) = rest.split_at(end);
    Some((name, rest.strip_prefix(&[*quote])?))
}

pub(super) fn find(name: &[u8]) -> Option<&'static CommandSpec> {
    all().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name)).or_else(|| learnt::find(name))
}

/// Whether the script `source` may find keys that it was not given. It names a command that does so, or computes the name of a command.
pub fn may_look_around(source: &[u8]) -> bool {
    let looks = |at: usize| {
        let (word, rest) = name(&source[at + 1..]);
        matches!(rest.first(), Some(b'\'' | b'"' | b']')) && LOOKING.iter().any(|command| word.eq_ignore_ascii_case(command.as_bytes()))
    };
    let is_made_up = |at: usize| {
        let rest = &source[at + CALL.len()..];
        match called(rest) {
            Some((_, rest)) => !matches!(rest.trim_ascii_start().first(), Some(b',' | b')')),
            None => after(rest, b"(").is_some() || source[..at].ends_with(b".") && is_passed_on(&source[..at]),
        }
    };
    memchr::memchr3_iter(b'\'', b'"', b'[', source).any(looks) || memchr::memmem::find_iter(source, CALL).any(is_made_up)
}

/// Whether `before`, which ends in `redis.` or the like, puts the function where this check does not see its calls.
fn is_passed_on(before: &[u8]) -> bool {
    let Some(at) = before.iter().rposition(|byte| !is_of_name(*byte) && !b". ".contains(byte)) else { return true };
    let receiver = before[..at].trim_ascii_end();
    match before[at] {
        b'=' => !receiver.ends_with(CALL),
        b'(' => !is_word_at_end(receiver, b"type"),
        _ => true,
    }
}

/// Commands whose replies may hold keys that the script has not named.
const LOOKING: &[&str] = &["keys", "scan", "randomkey", "dbsize", "sort", "sort_ro"];

/// The end of the names of functions that call commands.
const CALL: &[u8] = b"call";

/// Words by which a script can reach code or values that this check does not see.
const ELSEWHERE: &[&str] = &["fenv", "load", "dofile", "require", "rawset", "rawget", "debug", "server", "\u{1b}"];

/// Functions of `redis` that touch no key.
const HARMLESS: &[&str] = &["error_reply", "status_reply", "sha1hex", "log", "setresp"];

/// Whether `redis`, followed by `rest`, calls a command with a key of KEYS, or a harmless function. An assignment to it gives a script no
/// new access.
fn is_plain_use(rest: &[u8]) -> bool {
    if is_assigned(rest) {
        return true;
    }
    let Some((word, rest)) = member(rest) else { return false };
    if is_assigned(rest) || is_harmless(word) {
        return true;
    }
    if !is_call(word) {
        return false;
    }
    let Some((command, rest)) = called(rest) else { return false };
    let Some(spec) = find(command) else { return false };
    match rule(spec).trim_start_matches('~') {
        "-" => true,
        "r1,0,1" => {
            let key = after(rest, b",").and_then(|rest| after(rest, b"KEYS")).and_then(subscript);
            key.is_some_and(|rest| matches!(rest.trim_ascii_start().first(), Some(b',' | b')')))
        }
        _ => false,
    }
}

/// The name in `.name`, with which `rest` begins, and what follows it.
fn member(rest: &[u8]) -> Option<(&[u8], &[u8])> {
    rest.strip_prefix(b".").map(name)
}

fn is_harmless(word: &[u8]) -> bool {
    HARMLESS.iter().any(|harmless| harmless.as_bytes() == word) || word.starts_with(b"LOG_")
}

fn is_call(word: &[u8]) -> bool {
    word == b"call" || word == b"pcall"
}

/// Whether `KEYS`, between `before` and `rest`, is only read: one of its elements, or their number.
fn is_plain_key(before: &[u8], rest: &[u8]) -> bool {
    let before = before.trim_ascii_end();
    if before.ends_with(b"#") {
        return !rest.first().is_some_and(|byte| is_of_name(*byte)) && !is_assigned(rest);
    }
    let in_call = before.ends_with(b",") && {
        let before = before[..before.len() - 1].trim_ascii_end();
        // A string stands before it. The check of `redis` ensures that it is a command's name.
        matches!(before.last(), Some(b'\'' | b'"'))
    };
    let read = in_call || before.ends_with(b"=") || before.ends_with(b"(") || is_word_at_end(before, b"return");
    read && subscript(rest).is_some_and(|rest| !is_assigned(rest))
}

/// The text after the brackets, if `rest` begins with brackets around a number or a name.
fn subscript(rest: &[u8]) -> Option<&[u8]> {
    let (index, rest) = name(after(rest, b"[")?.trim_ascii_start());
    if index.is_empty() { None } else { after(rest, b"]") }
}

fn is_assigned(rest: &[u8]) -> bool {
    let rest = rest.trim_ascii_start();
    rest.starts_with(b"=") && !rest.starts_with(b"==")
}

fn is_word_at_end(text: &[u8], word: &[u8]) -> bool {
    text.strip_suffix(word).is_some_and(|before| !before.last().is_some_and(|byte| is_of_name(*byte)))
}

fn after<'a>(text: &'a [u8], token: &[u8]) -> Option<&'a [u8]> {
    text.trim_ascii_start().strip_prefix(token)
}

fn name(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().position(|byte| !is_of_name(*byte)).unwrap_or(text.len()))
}

fn is_of_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plainest_scripts_are_seen_through() {
        for source in [
            "return redis.call('get', KEYS[1])",
            "return redis.call(\"INCRBY\", KEYS[1], ARGV[1])",
            "if redis.call('GET' , KEYS[ 1 ] ) == ARGV[1] then return redis.call('expire', KEYS[1], 1) end",
            "for i = 1, #KEYS do redis.pcall('incr', KEYS[i]) end return redis.error_reply('x')",
            "local key = KEYS[1]; return tonumber(KEYS[1]) == KEYS[2]",
            "local t = redis.call('TIME') return 1",
            "redis = function() return 1 end",
            "redis.call = function() return 1 end",
            "_G = {}",
            "local g = getmetatable(_G) g.__index = {}",
            "return 1",
        ] {
            assert!(uses_keys_literally(source.as_bytes()), "{source}");
        }
    }

    #[test]
    fn a_script_that_only_writes_is_told_from_one_that_may_read() {
        for source in [
            "return redis.call('set', 'a' .. KEYS[1], 1)",
            "redis.log(redis.LOG_NOTICE, 'x') redis.pcall(\"HSET\", KEYS[1], 'f', 1) return redis.call('ping')",
            "return 1",
        ] {
            assert!(!may_read(source.as_bytes()), "{source}");
        }
        for source in [
            "redis.call('set', KEYS[1], 1) return redis.call('get', KEYS[1])",
            "redis.call(ARGV[1], KEYS[1])",
            "local call = redis.call call('get', KEYS[1])",
            "local redis = redis redis.call('set', KEYS[1], 1)",
            "return redis['call']('get', KEYS[1])",
            "return _G['red' .. 'is'].call('get', KEYS[1])",
            "return server.call('get', KEYS[1])",
            "return redis.call('nonsense', KEYS[1])",
            "return redis.call('object', 'encoding', KEYS[1])",
        ] {
            assert!(may_read(source.as_bytes()), "{source}");
        }
    }

    #[test]
    fn a_shard_is_asked_about_what_is_called_and_not_known() {
        let asked = |source: &str| questions(source.as_bytes()).iter().map(|question| question.arg(2).to_vec()).collect::<Vec<_>>();
        assert_eq!(asked("redis.call('GET', KEYS[1]) redis.pcall( \"X1.GET\", KEYS[1]) call(name)"), [b"x1.get"]);
        assert_eq!(asked(&"call('x1')".repeat(99)).len(), QUESTIONS_MAX);
    }

    #[test]
    fn a_script_that_may_look_around_is_told_from_others() {
        for source in [
            "return redis.call('KEYS', '*')",
            "return redis.pcall(\"scan\", 0)",
            "redis.call(ARGV[1])",
            "redis.call( unpack(ARGV))",
            "redis.call('KE' .. 'YS', '*')",
            "local f = redis.call f(ARGV[1], '*')",
            "pcall(redis.call, ARGV[1], '*')",
        ] {
            assert!(may_look_around(source.as_bytes()), "{source}");
        }
        for source in
            ["return redis.call('GET', KEYS[1])", "local rcall = redis.call rcall('HKEYS', ARGV[1]) table.sort(KEYS)", "return 'keys: '"]
        {
            assert!(!may_look_around(source.as_bytes()), "{source}");
        }
    }

    #[test]
    fn anything_else_is_not() {
        for source in [
            "return redis.call('get', KEYS[1] .. ':x')",
            "return redis.call('get', ARGV[1])",
            "return redis.call('get', 'k')",
            "return redis.call(ARGV[1], KEYS[1])",
            "return redis.call('del', KEYS[1], 'other')",
            "return redis.call('mset', KEYS[1], 1, 'other', 2)",
            "return redis.call('keys', '*')",
            "return redis.call('flushall')",
            "return redis.call'dbsize'",
            "return redis['call']('get', 'k')",
            "local r = redis; return r.call('get', 'k')",
            "local call = redis.call; return call('get', 'k')",
            "KEYS[1] = 'other'; return redis.call('get', KEYS[1])",
            "KEYS[1], x = 'other', 1; return redis.call('get', KEYS[1])",
            "x, KEYS[1], y = 1, 'other', 2; return redis.call('get', KEYS[1])",
            "x['a'], KEYS[1] = 1, 'other'; return redis.call('get', KEYS[1])",
            "local KEYS = {'other'}; return redis.call('get', KEYS[1])",
            "local function f(KEYS) return redis.call('get', KEYS[1]) end; return f({'other'})",
            "KEYS = {'other'}; return redis.call('get', KEYS[1])",
            "table.insert(KEYS, 1, 'other'); return redis.call('get', KEYS[1])",
            "return loadstring('return 1')()",
            "redis = {call = redis.call}; return redis.call('get', 'k')",
            "local g = _G; return g.redis.call('get', 'k')",
            "return getmetatable(KEYS)",
            "return _G.redis.call('get', 'k')",
            "local other = KEYS; other[1] = 'x'; return redis.call('get', KEYS[1])",
            "return redis.call('get', KEYS[1]:upper())",
            "return redis.call('nonsense', KEYS[1])",
            "return redis.call('sort', KEYS[1], 'by', 'w_*')",
            "return server.call('get', 'k')",
        ] {
            assert!(!uses_keys_literally(source.as_bytes()), "{source}");
        }
    }
}
