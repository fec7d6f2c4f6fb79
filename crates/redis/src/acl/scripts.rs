//! A user's rights in the form in which a script checks them: text that `crates/scripts/src/sandbox/lua/acl/checked.lua` reads.
//!
//! Scripts run at the shards as weft's own user. So the sandbox before a script (`crates/scripts/src/sandbox.rs`) checks each call of the script against
//! the rights of its caller. Patterns become Lua's own, which match faster than Lua code for Redis's.
//!
//! The text consists of fields, each with its length before it. First comes the number of selectors, then for each: `+` and the table's commands
//! that are allowed, or `-` and those that are not; the rules for other commands; whether it denies nothing; commands with an allowed first
//! argument; whether it reads all keys; its rule about databases; the number of key patterns and each with its letters, or `*`;
//! the number of channel patterns and each, or `*`.

use super::selector::Selector;
use super::user::User;
use crate::command::{self, CommandSpec, Needs};
use crate::glob;

impl User {
    /// The rights for scripts.
    pub fn for_scripts(&self) -> Vec<u8> {
        let mut out = Vec::new();
        field(&mut out, self.selectors.len().to_string().as_bytes());
        self.selectors.iter().for_each(|selector| selector.write(&mut out));
        out
    }
}

impl Selector {
    fn write(&self, out: &mut Vec<u8>) {
        let allows_listed = !self.commands.has_future();
        let in_table = command::all().filter(|spec| self.commands.has(spec) == allows_listed).map(|spec| spec.name);
        let later = self.commands.later().iter().map(|(target, allowed)| format!("{}{target} ", if *allowed { '+' } else { '-' }));
        let all = command::all().chain(CommandSpec::learnt());
        let firsts = all.flat_map(|spec| self.commands.firsts(spec).map(move |first| format!("{}|{first}", spec.name)));
        field(out, if allows_listed { b"+" } else { b"-" });
        field(out, format!(" {} ", in_table.collect::<Vec<_>>().join(" ")).as_bytes());
        field(out, later.collect::<String>().as_bytes());
        field(out, if self.commands.is_all() { b"1" } else { b"" });
        field(out, format!(" {} ", firsts.collect::<Vec<_>>().join(" ")).as_bytes());
        field(out, if self.reads_all_keys() { b"1" } else { b"" });
        field(out, self.database_rule().unwrap_or_default().as_bytes());
        if self.all_keys {
            field(out, b"*");
        } else {
            field(out, self.keys.len().to_string().as_bytes());
            for (needs, pattern) in &self.keys {
                field(
                    out,
                    if needs.is_all() {
                        b"rwbn"
                    } else if *needs == Needs::READ {
                        b"rn"
                    } else {
                        b"wn"
                    },
                );
                field(out, &lua_pattern(pattern));
            }
        }
        if self.all_channels {
            field(out, b"*");
        } else {
            field(out, self.channels.len().to_string().as_bytes());
            self.channels.iter().for_each(|pattern| field(out, &lua_pattern(pattern)));
        }
    }
}

fn field(out: &mut Vec<u8>, text: &[u8]) {
    out.extend_from_slice(format!("{}:", text.len()).as_bytes());
    out.extend_from_slice(text);
}

/// `pattern` as a pattern of Lua that matches the same texts.
fn lua_pattern(pattern: &[u8]) -> Vec<u8> {
    let (mut out, mut rest) = (vec![b'^'], pattern);
    while let Some(first) = rest.first() {
        if *first == b'*' {
            // Several stars match what one does, in less time.
            rest = &rest[rest.iter().take_while(|byte| **byte == b'*').count()..];
            out.extend_from_slice(b".*");
            continue;
        }
        let matched: Vec<(u8, usize)> = (0..=u8::MAX).filter_map(|byte| Some((byte, glob::one(rest, byte)?))).collect();
        match &matched[..] {
            // No text matches, whatever follows.
            [] => return b"^[^%z\x01-\xff]".to_vec(),
            [(only, _)] => out.extend(literal(*only)),
            every if every.len() == 256 => out.push(b'.'),
            some => {
                out.push(b'[');
                some.iter().for_each(|(byte, _)| out.extend(literal(*byte)));
                out.push(b']');
            }
        }
        rest = &rest[matched.first().map_or(rest.len(), |(_, len)| (*len).min(rest.len()))..];
    }
    out.push(b'$');
    out
}

/// `byte` as itself, in a pattern and in a set.
fn literal(byte: u8) -> Vec<u8> {
    match byte {
        0 => b"%z".to_vec(),
        byte if byte.is_ascii_alphanumeric() || !byte.is_ascii() => vec![byte],
        byte => vec![b'%', byte],
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn patterns_become_luas() {
        for (pattern, expected) in [
            ("*", "^.*$"),
            ("app:**", "^app%:.*$"),
            ("a?c", "^a.c$"),
            ("h[a-c]t", "^h[abc]t$"),
            ("\\*", "^%*$"),
            ("a[", "^a[^%z\u{1}-"),
            ("%d", "^%%d$"),
        ] {
            let found = lua_pattern(pattern.as_bytes());
            if expected.ends_with('-') {
                assert!(found.starts_with(b"^[^%z"));
            } else {
                assert_eq!(String::from_utf8(found).unwrap(), expected);
            }
        }
    }

    #[test]
    fn the_shorter_list_of_commands_is_told() {
        let mut user = User::default_user();
        assert_eq!(user.for_scripts(), b"1:11:-2:  0:1:12:  1:10:1:*1:*");
        user.apply(b"reset").unwrap();
        user.apply(b"+get").unwrap();
        user.apply(b"%R~a").unwrap();
        assert_eq!(user.for_scripts(), b"1:11:+5: get 0:0:2:  0:0:1:12:rn3:^a$1:0".as_slice());
    }
}
