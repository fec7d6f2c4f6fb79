//! A user: a name, passwords and selectors.

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::rule::is_about_passwords;
use super::selector::{Denial, Selector, check};
use crate::command::CommandSpec;
use crate::command::script::Analysis;
use crate::resp::Request;

/// The name of the user that always exists, and that clients are until they authenticate.
pub const DEFAULT: &[u8] = b"default";

/// A user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub(super) name: Bytes,
    /// Whether clients may authenticate as this user. Those that have done so stay.
    pub(super) is_on: bool,
    /// Whether any password will do.
    pub(super) is_open: bool,
    /// The SHA-256 hashes of the passwords.
    pub(super) passwords: Vec<[u8; 32]>,
    pub(super) sanitize: Option<Sanitize>,
    /// At least one. The first is changed by the rules outside of parentheses.
    pub(super) selectors: Vec<Selector>,
}

/// Whether a server checks the payload of RESTORE thoroughly. weft stores and shows this; the shards decide by weft's own user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sanitize {
    /// No.
    Skip,
    /// Yes.
    Always,
}

impl User {
    /// A user that is off and may do nothing.
    pub fn new(name: Bytes) -> Self {
        Self { name, is_on: false, is_open: false, passwords: Vec::new(), sanitize: None, selectors: vec![Selector::none()] }
    }

    /// The default user of a server without rules, which may do everything without a password.
    pub fn default_user() -> Self {
        let mut user = Self::new(Bytes::from_static(DEFAULT));
        for rule in ["+@all", "~*", "&*", "on", "nopass"] {
            // None of these can fail.
            let _ = user.apply(rule.as_bytes());
        }
        user
    }

    /// The name.
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// Whether clients may authenticate as this user.
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Whether any password will do.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Whether no request has to be checked.
    pub fn may_do_all(&self) -> bool {
        self.selectors.iter().any(Selector::is_all)
    }

    /// The selectors, at least one.
    pub fn selectors(&self) -> &[Selector] {
        &self.selectors
    }

    /// Whether `password` is one of the passwords. Takes the same time for each that is not.
    pub fn has_password(&self, password: &[u8]) -> bool {
        let hash = hash(password);
        let is_same = |other: &[u8; 32]| hash.iter().zip(other).fold(0, |difference, (one, other)| difference | (one ^ other)) == 0;
        self.passwords.iter().fold(false, |found, other| found | is_same(other))
    }

    /// Whether the user may send `request`, whose command is `spec`, in database `db`.
    ///
    /// # Errors
    /// What the user lacks.
    pub fn check(&self, spec: &'static CommandSpec, request: &Request, db: u32) -> Result<(), Denial> {
        check(&self.selectors, spec, request, db)
    }

    /// Whether the user may send `request` with patterns that can name any key.
    pub fn may_read_all_keys_by(&self, spec: &'static CommandSpec, request: &Request, db: u32) -> bool {
        self.selectors.iter().any(|selector| selector.reads_all_keys() && check(std::slice::from_ref(selector), spec, request, db).is_ok())
    }

    /// Whether the `analysis` proves that the user may do all that `call`, an EVAL or EVALSHA in database `db`, makes its script do.
    pub fn may_run_script(&self, analysis: &Analysis, call: &Request, db: u32) -> bool {
        let words = Vec::from_iter(call.args_from(3));
        let count = str::from_utf8(call.arg(2)).ok().and_then(|count| count.parse().ok());
        let Some((keys, args)) = count.and_then(|count| words.split_at_checked(count)) else { return false };
        let (Some(commands), Ok(others)) = (analysis.commands(), analysis.names(keys, args)) else { return false };
        !analysis.may_publish(None) && self.selectors.iter().any(|selector| selector.admits_script(commands, keys, &others, db))
    }

    /// Whether the user may stay subscribed to `channel`.
    pub fn may_hear(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.admits_channel(channel, is_pattern))
    }

    /// Whether one of `rules` is about passwords.
    pub fn concerns_passwords<'a>(rules: impl IntoIterator<Item = &'a [u8]>) -> bool {
        rules.into_iter().any(is_about_passwords)
    }

    /// Whether `rules` take `password` away from a user that has it.
    pub fn removes_password<'a>(rules: impl IntoIterator<Item = &'a [u8]>, password: &[u8]) -> bool {
        let mut user = Self { passwords: vec![hash(password)], ..Self::new(Bytes::new()) };
        for rule in rules {
            // A rule that does not fit this user may fit the real one.
            let _ = user.apply(rule);
        }
        !user.has_password(password)
    }

    /// How many bytes the user takes.
    pub fn size(&self) -> usize {
        self.name.len()
            + self.passwords.len() * size_of::<[u8; 32]>()
            + self.selectors.iter().map(|selector| size_of::<Selector>() + selector.len()).sum::<usize>()
    }
}

/// The form in which passwords are kept.
pub(super) fn hash(password: &[u8]) -> [u8; 32] {
    Sha256::digest(password).into()
}
