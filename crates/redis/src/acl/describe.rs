//! Users as rules that would make them again: for ACL LIST, GETUSER and the file.
//!
//! The rules of a selector begin with `+@all` or `-@all`. Then come the rules that may concern commands outside the table, in their order,
//! and single commands for the rest. So the text may differ from the rules that were given, but never in its effect.

use super::commands::{Commands, Target};
use super::databases;
use super::selector::Selector;
use super::user::{Sanitize, User};
use crate::command::{self, CommandSpec, Needs};

impl User {
    /// The words before the passwords. Without `shows_nopass` it does not say that any password will do.
    pub fn flags(&self, shows_nopass: bool) -> impl Iterator<Item = &'static str> {
        let sanitize = self.sanitize.map(|sanitize| match sanitize {
            Sanitize::Skip => "skip-sanitize-payload",
            Sanitize::Always => "sanitize-payload",
        });
        let nopass = (self.is_open && shows_nopass).then_some("nopass");
        std::iter::once(if self.is_on { "on" } else { "off" }).chain(nopass).chain(sanitize)
    }

    /// The hashes of the passwords, as text.
    pub fn hashes(&self) -> impl Iterator<Item = String> {
        self.passwords.iter().map(|hash| hash.iter().map(|byte| format!("{byte:02x}")).collect())
    }

    /// The user as a line of the file. Without `shows_nopass`, the line leaves out that flag.
    pub fn line(&self, shows_nopass: bool) -> Vec<u8> {
        let mut line = [b"user ", &self.name[..], b" "].concat();
        for flag in self.flags(shows_nopass) {
            line.extend_from_slice(flag.as_bytes());
            line.push(b' ');
        }
        for hash in self.hashes() {
            line.extend_from_slice(format!("#{hash} ").as_bytes());
        }
        for (index, selector) in self.selectors.iter().enumerate() {
            match index {
                0 => line.extend(selector.rules()),
                _ => line.extend([b" (", &selector.rules()[..], b")"].concat()),
            }
        }
        line
    }
}

impl Selector {
    /// The rules about keys, with a space between them.
    pub fn key_rules(&self) -> Vec<u8> {
        let rule = |(needs, pattern): &(Needs, bytes::Bytes)| {
            let rights: &[u8] = match *needs {
                Needs::READ => b"%R~",
                Needs::WRITE => b"%W~",
                _ => b"~",
            };
            [rights, &pattern[..]].concat()
        };
        if self.all_keys { b"~*".to_vec() } else { self.keys.iter().map(rule).collect::<Vec<_>>().join(&b' ') }
    }

    /// The rules about channels, with a space between them.
    pub fn channel_rules(&self) -> Vec<u8> {
        let rule = |pattern: &bytes::Bytes| [b"&", &pattern[..]].concat();
        if self.all_channels { b"&*".to_vec() } else { self.channels.iter().map(rule).collect::<Vec<_>>().join(&b' ') }
    }

    /// The rules about commands, with a space between them.
    pub fn command_rules(&self) -> String {
        self.commands.rules()
    }

    /// The rule about databases, unless all are allowed.
    pub fn database_rule(&self) -> Option<String> {
        self.databases.as_ref().map(databases::rule)
    }

    fn rules(&self) -> Vec<u8> {
        let databases = self.database_rule().unwrap_or_default().into_bytes();
        let reset = if self.all_channels { &b""[..] } else { b"resetchannels" };
        let parts = [self.key_rules(), reset.to_vec(), self.channel_rules(), databases, self.command_rules().into_bytes()];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&b' ')
    }
}

impl Commands {
    fn rules(&self) -> String {
        let mut shown = Self::all(self.has_future());
        let mut rules = vec![format!("{}@all", sign(self.has_future()))];
        for (target, allowed) in self.later() {
            match target {
                Target::Category(name) => shown.change_category(name, *allowed),
                Target::Command(name) => command::named(name.as_bytes()).into_iter().for_each(|spec| shown.change(spec, *allowed)),
            }
            rules.push(format!("{}{target}", sign(*allowed)));
        }
        let firsts = |spec: &'static CommandSpec| {
            self.firsts(spec).filter(move |_| !self.has(spec)).map(move |first| format!("+{}|{first}", spec.name))
        };
        for spec in command::all() {
            let allowed = self.has(spec);
            if allowed != shown.has(spec) {
                rules.push(format!("{}{}", sign(allowed), spec.name));
                shown.change(spec, allowed);
            }
            rules.extend(firsts(spec));
        }
        rules.extend(CommandSpec::learnt().into_iter().flat_map(firsts));
        rules.join(" ")
    }
}

fn sign(allowed: bool) -> char {
    if allowed { '+' } else { '-' }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn user(rules: &str) -> User {
        let mut user = User::new("u".into());
        rules.split(' ').for_each(|rule| user.apply(rule.as_bytes()).unwrap());
        user
    }

    #[test]
    fn rules_are_told_as_they_were_given_where_that_is_possible() {
        for rules in [
            "-@all",
            "+@all",
            "+@all -client|kill",
            "-@all +memory|doctor",
            "-@all +memory",
            "-@all +config -config|set",
            "+@all -debug +debug|digest",
            "-@all +select|0",
            "-@all +json.get",
            "+@all -json.set",
        ] {
            assert_eq!(user(rules).selectors()[0].command_rules(), rules);
        }
        for name in crate::acl::categories() {
            for rules in [format!("+@all -@{name}"), format!("-@all +@{name}")] {
                assert_eq!(user(&rules).selectors()[0].command_rules(), rules);
            }
        }
    }

    #[test]
    fn a_line_makes_the_same_user_again() {
        for rules in [
            "on nopass ~* &* +@all",
            "on >a >b %R~r* %W~w* ~rw* &c* -@all +@read +@string -incr +select|0 +json.set",
            "off sanitize-payload +@all -@dangerous +config|get -json.del",
            "on +@all +json.get -flushall -@write +client -client|kill",
            "on -@all +@hash -@slow +hget +function|load",
        ] {
            let user = user(rules);
            let line = String::from_utf8(user.line(true)).unwrap();
            let mut again = User::new("u".into());
            line.split(' ').skip(2).for_each(|rule| again.apply(rule.as_bytes()).unwrap());
            assert_eq!(again, user, "{line}");
        }
    }
}
