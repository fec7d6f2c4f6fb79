//! The file of users: Redis's own format, a line for each user, `user name rule …`. A line that begins with `#` is a comment.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::rule::{RuleError, has_spaces, merged};
use super::user::{DEFAULT, User};
use crate::invisible;

/// The users in `text`, by name. Errors call the file `file`, and repeat no rule that may hold a password.
///
/// # Errors
/// All that is wrong with it, in one line.
pub fn parse(text: &[u8], file: &str) -> Result<BTreeMap<Bytes, User>, String> {
    let (mut users, mut errors) = (BTreeMap::new(), Vec::new());
    for (line, number) in text.split(|byte| *byte == b'\n').zip(1..) {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let Some(first) = words.next().filter(|word| !word.starts_with(b"#")) else { continue };
        let Some(name) = words.next().filter(|_| first == b"user") else {
            errors.push(format!("{file}:{number} should start with user keyword followed by the username{}.", remark(line)));
            continue;
        };
        let shown = String::from_utf8_lossy(name);
        if has_spaces(name) {
            errors.push(format!("'{file}:{number}: username '{shown}' contains invalid characters{}.", remark(name)));
            continue;
        }
        if users.contains_key(name) {
            errors.push(format!("WARNING: Duplicate user '{shown}' found on line {number}."));
            continue;
        }
        match user(name, words, line) {
            Ok(user) => drop(users.insert(Bytes::copy_from_slice(name), user)),
            Err(problem) => errors.push(format!("{file}:{number}: {problem}.")),
        }
        if users.len() > USERS_MAX {
            errors.push(format!("{file}:{number}: more than {USERS_MAX} users."));
            break;
        }
    }
    errors.truncate(ERRORS_MAX);
    if errors.is_empty() { Ok(users) } else { Err(errors.join(" ")) }
}

/// The lines of a valid `text` in which an invisible character has become part of a name, a password or a pattern.
pub fn warnings(text: &[u8], file: &str) -> Vec<String> {
    let lines = text.split(|byte| *byte == b'\n').zip(1..).filter(|(line, _)| !line.trim_ascii_start().starts_with(b"#"));
    let found =
        lines.filter_map(|(line, number)| Some(format!("{file}:{number}: a name, password or pattern has {}", invisible_in(line)?)));
    found.take(ERRORS_MAX).collect()
}

/// What an error about `words` says of an invisible character in them.
fn remark(words: &[u8]) -> String {
    invisible_in(words).map(|character| format!(" (it has {character})")).unwrap_or_default()
}

fn invisible_in(words: &[u8]) -> Option<String> {
    words.split(u8::is_ascii_whitespace).find_map(|word| invisible::first_in(&String::from_utf8_lossy(word)))
}

/// Whether the `problems` that [`parse`] has found include a command or a category that weft does not know. The shards may know it.
pub fn has_unknown_names(problems: &str) -> bool {
    problems.contains(&RuleError::Unknown.to_string())
}

/// The lines of `file` and their rules that name what weft does not know, if [`parse`] has found no other `problems`.
pub fn only_unknown_names(problems: &str, file: &str) -> Option<String> {
    let end = format!(": {}.", RuleError::Unknown);
    let place = |error: &str| {
        let place = error.trim_start().strip_prefix(file).filter(|place| !place.contains(". "))?;
        Some(format!("{file}{}", place.replace("Error in applying operation ", "")))
    };
    Some(problems.strip_suffix(&end)?.split(&end).map(place).collect::<Option<Vec<_>>>()?.join(", "))
}

/// How many users there may be.
pub const USERS_MAX: usize = 10_000;

/// How many errors are told.
const ERRORS_MAX: usize = 20;

fn user<'a>(name: &[u8], rules: impl Iterator<Item = &'a [u8]>, line: &[u8]) -> Result<User, String> {
    let mut user = User::new(Bytes::copy_from_slice(name));
    let rules = merged(rules).map_err(|_| format!("Unmatched parenthesis in selector definition{}", remark(line)))?;
    for (index, rule) in rules.iter().enumerate() {
        user.apply(rule).map_err(|error| match String::from_utf8_lossy(rule) {
            // A full stop and a space would look like the end of this error.
            text if may_be_quoted(&text) && !text.contains(". ") => {
                format!("Error in applying operation '{text}'{}: {error}", remark(rule))
            }
            _ => format!("Error in rule {} after the user's name{}: {error}", index + 1, remark(rule)),
        })?;
    }
    Ok(user)
}

/// Whether `rule` is evidently about rights. Any other word may be a password that has lost its `>`.
fn may_be_quoted(rule: &str) -> bool {
    rule.trim_matches(['(', ')']).split_whitespace().all(|word| {
        let is_near = |keyword: &str| strsim::damerau_levenshtein(word, keyword) <= (keyword.len() / 2).min(2);
        let has_sign = word.starts_with(['+', '-', '~', '%', '&', '@']) || word.starts_with("db=") || word.ends_with(":*");
        !word.starts_with(['>', '<']) && (has_sign || KEYWORDS.split(' ').any(is_near))
    })
}

const KEYWORDS: &str = "on off nopass resetpass reset allkeys resetkeys allchannels resetchannels allcommands nocommands alldbs resetdbs \
                        clearselectors sanitize-payload skip-sanitize-payload";

/// The text of the file with these lines.
pub fn write(lines: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    lines.into_iter().flat_map(|line| line.into_iter().chain(*b"\n")).collect()
}

/// The file `text` with `line` in place of those for the users with these `names`, or without them. All other lines stay as they are.
/// Only the default user gets a line that it lacks, because it exists without one.
pub fn with_line(text: &[u8], names: &[&[u8]], line: Option<&[u8]>) -> Vec<u8> {
    let new = write(line.map(<[u8]>::to_vec));
    let mut changed = Vec::new();
    let mut is_found = false;
    for old in text.split_inclusive(|byte| *byte == b'\n') {
        let mut words = old.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let is_named = words.next() == Some(b"user") && words.next().is_some_and(|name| names.contains(&name));
        changed.extend_from_slice(if is_named { &new } else { old });
        is_found |= is_named;
    }
    if !is_found && names.contains(&DEFAULT) {
        if changed.last().is_some_and(|byte| *byte != b'\n') {
            changed.push(b'\n');
        }
        changed.extend(new);
    }
    changed
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_redis_reads_it() {
        let users = parse(b"\nuser alice on (+get ~rw*)\r\n\n user bob on ( +set %W~w* ) (+get %R~r*)", "f").unwrap();
        assert_eq!(users.len(), 2);
        assert_eq!(users[&b"bob"[..]].selectors().len(), 3);
        let text = write(users.values().map(|user| user.line(true)));
        assert_eq!(parse(&text, "f").unwrap(), users);
    }

    #[test]
    fn everything_that_is_wrong_is_told_and_no_password() {
        let error = parse(b"usr a\nuser a on >secret #0ff\nuser b +nonsense\nuser c (\nuser b\nuser d\nuser d >secret", "f").unwrap_err();
        for part in [
            "f:1 should start with user",
            "f:2: Error in rule 3 after the user's name: The password hash must be",
            "f:3: Error in applying operation '+nonsense': Unknown command",
            "f:4: Unmatched parenthesis",
            "Duplicate user 'd' found on line 7",
        ] {
            assert!(error.contains(part), "{error}");
        }
        assert!(!error.contains("secret") && !error.contains("0ff"));
    }

    #[test]
    fn no_text_makes_it_panic() {
        let rules: &[&[u8]] =
            &[b"(", b")", b"()", b"(()", b"%", b"%~", b"%R", b"+", b"-", b"+@", b"+|", b"-|", b"+a|", b"&", b"~", b"#", b">", b"<", b"!"];
        for one in rules {
            for other in rules {
                let _ = parse(&[b"user a ", *one, b" ", other, b"\xff\0"].concat(), "f");
                let _ = parse(&[b"user a ", *one, *other].concat(), "f");
            }
        }
    }
}
