//! Where the names of a script's keys come from, as far as its text tells.
//!
//! Most scripts take each name from KEYS or ARGV, perhaps by way of a variable, and perhaps append something. For a call of such a script,
//! weft knows beforehand whether it will keep to the groups of its keys. The sandbox still checks that while the script runs.

use super::columns::Handling;
use super::literal::find;
use super::lua::rule;

/// An argument of a script that is the name of a key, or its beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// It is of KEYS, and not of ARGV.
    pub is_key: bool,
    /// Its number there, from 1.
    pub number: usize,
    /// The script appends something to it.
    pub is_prefix: bool,
}

/// The origins of the keys that the script `source` may use, beside its KEYS themselves. `None` if the text does not tell them all.
pub fn origins(source: &[u8]) -> Option<Vec<Origin>> {
    let mut script = Script { tokens: tokens(source)?, origins: Vec::new(), seen: Vec::new() };
    for at in 0..script.tokens.len() {
        let (before, after) = (script.token(at.wrapping_sub(1)), script.token(at + 1));
        match script.token(at) {
            b"_G" | b"load" | b"loadstring" | b"getfenv" | b"setfenv" | b"rawset" => return None,
            b"redis" | b"server" if after != b"." => return None,
            b"KEYS" | b"ARGV" if after == b"[" && !script.is_target(at) => {}
            b"KEYS" | b"ARGV" if before == b"#" || matches!(script.token(at.wrapping_sub(2)), b"unpack" | b"ipairs" | b"pairs") => {}
            b"KEYS" | b"ARGV" => return None,
            b"pcall" | b"xpcall" if before != b"." => {}
            name if name.ends_with(b"call") && after == b"(" => script.call(at + 2)?,
            // Only `local rcall = redis.call` and the like pass the function on in sight.
            name if name.ends_with(b"call") && after != b"=" => {
                let [keyword, alias, operator] = [5, 4, 3].map(|back| script.token(at.wrapping_sub(back)));
                (keyword == b"local" && alias.ends_with(b"call") && !alias.ends_with(b"pcall") && operator == b"=").then_some(())?;
            }
            _ => {}
        }
    }
    Some(script.origins)
}

struct Script<'a> {
    tokens: Vec<&'a [u8]>,
    origins: Vec<Origin>,
    /// The variables that were traced, each with whether it was the beginning of a name.
    seen: Vec<(&'a [u8], bool)>,
}

impl<'a> Script<'a> {
    fn token(&self, at: usize) -> &'a [u8] {
        self.tokens.get(at).copied().unwrap_or_default()
    }

    /// The position behind the token `at`, or behind the brackets that it opens.
    fn behind(&self, mut at: usize) -> usize {
        let mut depth = 0;
        loop {
            depth += i32::from(matches!(self.token(at), b"(" | b"[" | b"{")) - i32::from(matches!(self.token(at), b")" | b"]" | b"}"));
            at += 1;
            if depth <= 0 || at >= self.tokens.len() {
                return at;
            }
        }
    }

    /// The position behind the expression that begins `at`, and whether it has no other operator than `..`.
    fn expression(&self, mut at: usize) -> (usize, bool) {
        let mut only_appends = true;
        loop {
            while matches!(self.token(at), b"not" | b"#" | b"-") {
                at += 1;
            }
            at = self.behind(at);
            while matches!(self.token(at), b"(" | b"[" | b"{") {
                at = self.behind(at);
            }
            match self.token(at) {
                b".." | b"." | b":" => {}
                b"and" | b"or" | [b'+' | b'-' | b'*' | b'/' | b'%' | b'^' | b'<' | b'>'] | [_, b'='] => only_appends = false,
                _ => return (at, only_appends),
            }
            at += 1;
        }
    }

    /// Where each expression of the list begins that begins `at`.
    fn list(&self, at: usize) -> Vec<usize> {
        let next = |at: &usize| Some(self.expression(*at).0).filter(|end| self.token(*end) == b",").map(|end| end + 1);
        std::iter::successors(Some(at), next).collect()
    }

    /// Whether an assignment may change the expression `at`.
    fn is_target(&self, at: usize) -> bool {
        self.list(at).last().is_some_and(|last| self.token(self.expression(*last).0) == b"=")
    }

    /// Whether `(KEYS)` begins `at`.
    fn is_keys(&self, at: usize) -> bool {
        self.token(at + 1) == b"KEYS" && self.behind(at) == at + 3
    }

    /// Traces the argument `index` of each call of the local function whose name stands `at`.
    fn parameter(&mut self, at: usize, index: usize, is_prefix: bool) -> Option<()> {
        (self.token(at.checked_sub(2)?) == b"local" && self.token(at - 1) == b"function").then_some(())?;
        for call in Vec::from_iter((0..self.tokens.len()).filter(|call| *call != at && self.token(*call) == self.token(at))) {
            (self.token(call + 1) == b"(").then_some(())?;
            self.name(*self.list(call + 2).get(index)?, is_prefix)?;
        }
        Some(())
    }

    /// Traces the keys of the command whose words begin `at`.
    fn call(&mut self, at: usize) -> Option<()> {
        let ([b'\'' | b'"', name @ .., _], b"," | b")") = (self.token(at), self.token(at + 1)) else { return None };
        let keys = match rule(find(name).filter(|spec| !matches!(spec.handling, Handling::Learnt(_)))?).trim_start_matches('~') {
            "-" | "M" => 0,
            "r1,0,1" => 1,
            "r1,0,1r2,0,1" => 2,
            "r1,-1,1" => usize::MAX,
            _ => return None,
        };
        self.list(at).into_iter().skip(1).take(keys).try_for_each(|key| self.name(key, false))
    }

    /// Traces the expression `at`, which is the name of a key, or else `is_prefix` of one.
    fn name(&mut self, at: usize, is_prefix: bool) -> Option<()> {
        let ((end, true), first) = (self.expression(at), self.token(at)) else { return None };
        let term = if matches!(first, b"KEYS" | b"ARGV" | b"unpack") { self.behind(at + 1) } else { at + 1 };
        (term == end || self.token(term) == b"..").then_some(())?;
        let is_prefix = is_prefix || term < end;
        match first {
            b"KEYS" if !is_prefix => Some(()),
            b"unpack" => (!is_prefix && self.is_keys(at + 1)).then_some(()),
            b"KEYS" | b"ARGV" => {
                let number = std::str::from_utf8(self.token(at + 2)).ok().filter(|_| term == at + 4)?.parse::<u16>().ok()?.into();
                self.origins.push(Origin { is_key: first == b"KEYS", number, is_prefix });
                Some(())
            }
            variable if is_name(variable) => self.variable(variable, is_prefix),
            _ => None,
        }
    }

    /// Traces every value that a variable of this `name` gets, in any scope.
    fn variable(&mut self, name: &'a [u8], is_prefix: bool) -> Option<()> {
        if self.seen.contains(&(name, is_prefix)) {
            return Some(());
        }
        self.seen.push((name, is_prefix));
        (self.seen.len() <= VARIABLES_MAX).then_some(())?;
        let mut is_bound = false;
        for at in Vec::from_iter((0..self.tokens.len()).filter(|at| self.token(*at) == name)) {
            let (mut first, mut last) = (at, at);
            while first >= 2 && self.token(first - 1) == b"," && is_name(self.token(first - 2)) {
                first -= 2;
            }
            while self.token(last + 1) == b"," && (is_name(self.token(last + 2)) || self.token(last + 2) == b"...") {
                last += 2;
            }
            let mut head = (0..first.saturating_sub(1))
                .rev()
                .map(|at| self.token(at))
                .take_while(|word| is_name(word) || matches!(*word, b"." | b":"));
            let is_head = head.any(|word| word == b"function");
            match (self.token(first.wrapping_sub(1)), self.token(last + 1)) {
                (b"(", b")") if is_head => self.parameter(first - 2, (at - first) / 2, is_prefix)?,
                (b"for", b"in") if !is_prefix && at > first && self.token(last + 2).ends_with(b"pairs") && self.is_keys(last + 3) => {}
                (b"for", _) | (b",", b"=") => return None,
                (_, b"=") => self.name(*self.list(last + 2).get((at - first) / 2)?, is_prefix)?,
                _ if self.is_target(at) => return None,
                _ => continue,
            }
            is_bound = true;
        }
        is_bound.then_some(())
    }
}

fn is_name(token: &[u8]) -> bool {
    token.first().is_some_and(|first| first.is_ascii_alphabetic() || *first == b'_')
}

/// The tokens of `source` without its comments. `None` if they are too many to search.
fn tokens(mut source: &[u8]) -> Option<Vec<&[u8]>> {
    let mut tokens = Vec::new();
    loop {
        source = source.trim_ascii_start();
        let run = |is_part: fn(&u8) -> bool| source.iter().take_while(|byte| is_part(byte)).count();
        let len = match source {
            [] => return Some(tokens),
            _ if tokens.len() > TOKENS_MAX => return None,
            [b'-', b'-', rest @ ..] | [b'#', b'!', rest @ ..] => {
                source = &rest[long_bracket(rest).or_else(|| memchr::memchr(b'\n', rest)).unwrap_or(rest.len())..];
                continue;
            }
            [quote @ (b'\'' | b'"'), ..] => {
                let mut at = 1;
                while source.get(at)? != quote {
                    at += 1 + usize::from(source[at] == b'\\');
                }
                at + 1
            }
            [b'[', ..] => long_bracket(source).unwrap_or(1),
            [b'.', ..] => run(|byte| *byte == b'.'),
            [b'=' | b'~' | b'<' | b'>', b'=', ..] => 2,
            _ => run(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').max(1),
        };
        tokens.push(&source[..len]);
        source = &source[len..];
    }
}

/// The length of the `[[…]]` or `[==[…]==]` with which `text` begins. One without an end takes all of the text.
fn long_bracket(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let end = [&b"]"[..], &text[1..=level], b"]"].concat();
    (text.get(level + 1) == Some(&b'[')).then(|| memchr::memmem::find(text, &end).map_or(text.len(), |at| at + end.len()))
}

/// These limit the time of the search, and the depth of its recursion.
const TOKENS_MAX: usize = 2048;
const VARIABLES_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_traced_through_variables_and_concatenations() {
        let prefix = |is_key, number| vec![Origin { is_key, number, is_prefix: true }];
        for (source, expected) in [
            ("local key, most = KEYS[1], tonumber(ARGV[1]) return redis.call('INCR', key) <= most", Vec::new()),
            ("for _, key in ipairs(KEYS) do redis.call('DEL', key, KEYS[#KEYS]) end -- redis.call(x)", Vec::new()),
            ("local function get(_, key) return redis.call('GET', key) end get(1, KEYS[1]) get(2, ARGV[1] .. 2)", prefix(false, 1)),
            ("local id = redis.call('INCR', KEYS[1]) redis.call('HSET', ARGV[2] .. id, 'a', 'b')", prefix(false, 2)),
            ("local rcall = redis.call local base = KEYS[1] .. ':' local key = base .. 1 rcall('GET', key)", prefix(true, 1)),
        ] {
            assert_eq!(origins(source.as_bytes()), Some(expected), "{source}");
        }
    }

    #[test]
    fn any_other_source_of_a_name_makes_a_script_unknown() {
        for source in [
            "redis.call('GET', 'name')",
            "redis.call('GET', redis.call('GET', KEYS[1]))",
            "redis.call('GET', 'job:' .. KEYS[1])",
            "redis.call('GET', KEYS[2] or 'other')",
            "redis.call('GET', KEYS[1]:sub(2))",
            "redis.call('DEL', KEYS[1], unpack(ARGV))",
            "redis.call(ARGV[1], KEYS[1])",
            "local key = KEYS[1] if ARGV[1] then key = 'other' end redis.call('GET', key)",
            "local key = KEYS[1] local function get(key) return redis.call('GET', key) end get('other')",
            "redis.call('GET', KEYS[1]) pcall(redis.call, 'GET', ARGV[1])",
            "local t, key = {}, KEYS[1] key, t.x = ARGV[1], 1 redis.call('GET', key)",
            "local x KEYS[1], x = 'other', 1 redis.call('GET', KEYS[1])",
            "for _, key in ipairs(KEYS[2] and {} or { 'other' }) do redis.call('GET', key) end",
            "local key = KEYS[1] for _, key in ipairs(ARGV) do redis.call('GET', key) end",
            "KEYS[1] = 'other' redis.call('GET', KEYS[1])",
            "table.insert(KEYS, 'other') redis.call('GET', KEYS[2])",
            "local run = redis.call run('GET', 'other')",
            "pcall(redis.call, 'GET', 'other')",
        ] {
            assert_eq!(origins(source.as_bytes()), None, "{source}");
        }
    }
}
