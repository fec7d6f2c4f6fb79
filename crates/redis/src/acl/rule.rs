//! The language of ACL rules: what each rule changes, and what is wrong with those that change nothing.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;

use super::commands::{Commands, categories};
use super::databases;
use super::selector::Selector;
use super::user::{Sanitize, User, hash};
use crate::command::{self, Needs};

/// What is wrong with a rule. The texts are Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleError {
    /// No rule looks so.
    Syntax,
    /// There is no such command or category.
    Unknown,
    /// A key pattern where all keys are allowed.
    AfterAllKeys,
    /// A channel pattern where all channels are allowed.
    AfterAllChannels,
    /// A password to remove that the user does not have.
    NoSuchPassword,
    /// A hash that is none.
    BadHash,
    /// A first argument of a subcommand.
    SubcommandArgument,
    /// More than weft stores for one user.
    TooLong,
}

impl fmt::Display for RuleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Syntax => "Syntax error",
            Self::Unknown => "Unknown command or category name in ACL",
            Self::AfterAllKeys => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try 'resetkeys' to \
                 start with an empty list of patterns"
            }
            Self::AfterAllChannels => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try \
                 'resetchannels' to start with an empty list of channels"
            }
            Self::NoSuchPassword => "The password you are trying to remove from the user does not exist",
            Self::BadHash => "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters",
            Self::SubcommandArgument => "Allowing first-arg of a subcommand is not supported",
            Self::TooLong => "The rules of one user must not be longer than a megabyte",
        })
    }
}

/// Whether `text` has a space or a zero byte, so that it could not be read back from a line of rules.
pub fn has_spaces(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}

/// `rules`, with each selector that is spread over several of them in one.
///
/// # Errors
/// The rule that opens a selector which is not closed.
pub fn merged<'a>(rules: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<Cow<'a, [u8]>>, &'a [u8]> {
    let mut merged: Vec<Cow<'a, [u8]>> = Vec::new();
    let mut open: Option<(&'a [u8], Vec<u8>)> = None;
    for rule in rules {
        match open.take() {
            None if rule.starts_with(b"(") && !rule.ends_with(b")") => open = Some((rule, rule.to_vec())),
            None => merged.push(Cow::Borrowed(rule)),
            Some((first, mut selector)) => {
                selector.push(b' ');
                selector.extend_from_slice(rule);
                match rule.ends_with(b")") {
                    true => merged.push(Cow::Owned(selector)),
                    false => open = Some((first, selector)),
                }
            }
        }
    }
    open.map_or(Ok(merged), |(first, _)| Err(first))
}

/// Whether `rules` name a command or a category that weft does not know. The shards may know it.
pub fn names_unknown<'a>(rules: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let is_unknown = |rule: &Cow<'_, [u8]>| User::new(Bytes::new()).apply(rule) == Err(RuleError::Unknown);
    merged(rules).is_ok_and(|rules| rules.iter().any(is_unknown))
}

impl User {
    /// Applies one rule.
    ///
    /// # Errors
    /// The rule is wrong. The user may have changed in part.
    pub fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match &rule.to_ascii_lowercase()[..] {
            b"" => {}
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"skip-sanitize-payload" => self.sanitize = Some(Sanitize::Skip),
            b"sanitize-payload" => self.sanitize = Some(Sanitize::Always),
            b"nopass" => (self.is_open, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.is_open, self.passwords) = (false, Vec::new()),
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => *self = Self { sanitize: Some(Sanitize::Always), ..Self::new(self.name.clone()) },
            [b'>' | b'#', ..] => {
                let hash = password(rule)?;
                if !self.passwords.contains(&hash) {
                    self.passwords.push(hash);
                }
                self.is_open = false;
            }
            [b'<' | b'!', ..] => {
                let hash = password(rule)?;
                let index = self.passwords.iter().position(|other| *other == hash).ok_or(RuleError::NoSuchPassword)?;
                self.passwords.remove(index);
            }
            [b'(', .., b')'] => {
                let mut selector = Selector::none();
                let rules = rule[1..rule.len() - 1].split(u8::is_ascii_whitespace);
                rules.filter(|rule| !rule.is_empty()).try_for_each(|rule| selector.apply(rule))?;
                self.selectors.push(selector);
            }
            _ => match self.selectors.first_mut() {
                Some(root) => root.apply(rule)?,
                None => return Err(RuleError::Syntax),
            },
        }
        if self.size() > RULES_BYTES_MAX { Err(RuleError::TooLong) } else { Ok(()) }
    }
}

/// Far more than any user needs. Each request of the user is compared with the patterns.
const RULES_BYTES_MAX: usize = 1024 * 1024;

/// Whether the rule is about passwords.
pub(super) fn is_about_passwords(rule: &[u8]) -> bool {
    matches!(rule.first(), Some(b'>' | b'#' | b'<' | b'!'))
        || [&b"nopass"[..], b"resetpass"].iter().any(|word| rule.eq_ignore_ascii_case(word))
}

/// The hash of the password in a rule: `>password`, `<password`, `#hash` or `!hash`.
fn password(rule: &[u8]) -> Result<[u8; 32], RuleError> {
    let Some((kind, text)) = rule.split_first() else { return Err(RuleError::Syntax) };
    if matches!(kind, b'>' | b'<') {
        return Ok(hash(text));
    }
    let digit = |byte: &u8| match byte {
        b'0'..=b'9' => Ok(byte - b'0'),
        b'a'..=b'f' => Ok(byte - b'a' + 10),
        _ => Err(RuleError::BadHash),
    };
    let digits = text.iter().map(digit).collect::<Result<Vec<u8>, RuleError>>()?;
    let bytes: Vec<u8> = digits.chunks(2).map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | digit)).collect();
    if digits.len() == 64 { bytes.try_into().map_err(|_| RuleError::BadHash) } else { Err(RuleError::BadHash) }
}

impl Selector {
    fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match &rule.to_ascii_lowercase()[..] {
            b"allkeys" | b"~*" => (self.all_keys, self.keys) = (true, Vec::new()),
            b"resetkeys" => (self.all_keys, self.keys) = (false, Vec::new()),
            b"allchannels" | b"&*" => (self.all_channels, self.channels) = (true, Vec::new()),
            b"resetchannels" => (self.all_channels, self.channels) = (false, Vec::new()),
            b"alldbs" => self.databases = None,
            b"resetdbs" => self.databases = Some([].into()),
            [b'd', b'b', b'=', list @ ..] => self.databases = Some(databases::parse(list).ok_or(RuleError::Syntax)?),
            b"allcommands" | b"+@all" => self.commands = Commands::all(true),
            b"nocommands" | b"-@all" => self.commands = Commands::all(false),
            [b'~' | b'%', ..] if self.all_keys => return Err(RuleError::AfterAllKeys),
            [b'~' | b'%', ..] => {
                let (needs, pattern) = key_pattern(rule)?;
                match self.keys.iter_mut().find(|(_, other)| *other == pattern) {
                    Some((rights, _)) => *rights |= needs,
                    None => self.keys.push((needs, pattern)),
                }
            }
            [b'&', ..] if self.all_channels => return Err(RuleError::AfterAllChannels),
            [b'&', ..] => {
                let pattern = text(&rule[1..])?;
                if !self.channels.contains(&pattern) {
                    self.channels.push(pattern);
                }
            }
            [sign @ (b'+' | b'-'), b'@', category @ ..] => {
                let known = categories().into_iter().find(|name| name.as_bytes() == category).ok_or(RuleError::Unknown)?;
                self.commands.change_category(known, *sign == b'+');
            }
            [sign @ (b'+' | b'-'), name @ ..] => self.change_command(name, *sign == b'+')?,
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    /// Allows or forbids the command `name`, in lower case. A command that has no subcommands may be allowed with one first argument.
    fn change_command(&mut self, name: &[u8], allowed: bool) -> Result<(), RuleError> {
        if let Some(spec) = command::named(name) {
            self.commands.change(spec, allowed);
            return Ok(());
        }
        let name = std::str::from_utf8(name).ok().filter(|name| !has_spaces(name.as_bytes())).ok_or(RuleError::Unknown)?;
        if is_of_module(name) {
            self.commands.change_named(name, allowed);
            return Ok(());
        }
        let (container, arg) = name.rsplit_once('|').filter(|_| allowed).ok_or(RuleError::Unknown)?;
        match command::named(container.as_bytes()) {
            Some(spec) if spec.name.contains('|') => Err(RuleError::SubcommandArgument),
            Some(_) if arg.is_empty() => Err(RuleError::Syntax),
            Some(spec) if spec.subcommands.is_empty() => {
                self.commands.add_first_arg(spec, arg);
                Ok(())
            }
            Some(_) | None => Err(RuleError::Unknown),
        }
    }
}

/// Whether a command that weft has not met yet may be a module's, by its name: `json.get`. Users are set before their clients call one.
fn is_of_module(name: &str) -> bool {
    name.len() <= MODULE_NAME_MAX && name.split('|').next().is_some_and(|name| name.trim_matches('.').contains('.'))
}

/// The longest name of a command that weft learns.
const MODULE_NAME_MAX: usize = 64;

/// The rights and the pattern in `~pattern`, `%R~pattern`, `%W~pattern` or `%RW~pattern`.
fn key_pattern(rule: &[u8]) -> Result<(Needs, Bytes), RuleError> {
    if let Some(pattern) = rule.strip_prefix(b"~") {
        return Ok((Needs::all(), text(pattern)?));
    }
    let end = memchr::memchr(b'~', rule).ok_or(RuleError::Syntax)?;
    let mut needs = Needs::empty();
    for letter in &rule[1..end] {
        let need = match letter.to_ascii_uppercase() {
            b'R' => Needs::READ,
            b'W' => Needs::WRITE,
            _ => return Err(RuleError::Syntax),
        };
        if needs.contains(need) {
            return Err(RuleError::Syntax);
        }
        needs |= need;
    }
    if needs.is_empty() { Err(RuleError::Syntax) } else { Ok((needs, text(&rule[end + 1..])?)) }
}

fn text(pattern: &[u8]) -> Result<Bytes, RuleError> {
    if has_spaces(pattern) { Err(RuleError::Syntax) } else { Ok(Bytes::copy_from_slice(pattern)) }
}
