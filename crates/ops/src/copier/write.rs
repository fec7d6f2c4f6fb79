//! A command of the replication stream, in a form that suits servers of another shape and version.
//!
//! A server passes on only commands that have changed something, with absolute times and without chance. So their conditions have held,
//! and can be left out.
//!
//! After a trim with both `~` and ACKED, the copy of a stream may keep some acknowledged entries.

use bytes::Bytes;
use weft_redis::command::{self, Access, CommandSpec, KeyError, Keys};
use weft_redis::resp::Request;

/// A command with its keys.
pub(crate) struct Write {
    pub(crate) request: Request,
    pub(crate) spec: &'static CommandSpec,
    keys: Keys,
    /// Why it depends on more than these keys in one database.
    pub(super) beyond: Option<KeyError>,
}

impl Write {
    /// Writes that do what `request` has done, each with as few keys as possible.
    pub(super) fn split(spec: &'static CommandSpec, request: Request) -> Vec<Self> {
        let args = Vec::from_iter(request.args_from(1));
        let sets = |pairs: &[&[u8]], options: &[&[u8]]| -> Option<Vec<Self>> {
            pairs.chunks(2).map(|pair| Self::of("SET", &[pair, expiry(options)].concat())).collect()
        };
        let parts = match (spec.name, &args[..]) {
            ("del" | "unlink", keys) => keys.iter().map(|key| Self::of("UNLINK", &[key])).collect(),
            ("mset" | "msetnx" | "setnx", pairs) => sets(pairs, &[]),
            ("set", [key, value, options @ ..]) if expiry(options).len() < options.len() => sets(&[*key, *value], options),
            ("msetex", [count, rest @ ..]) => {
                let count = str::from_utf8(count).ok().and_then(|count| count.parse::<usize>().ok()?.checked_mul(2));
                count.and_then(|count| rest.split_at_checked(count)).and_then(|(pairs, options)| sets(pairs, options))
            }
            ("smove", [from, to, member]) => [Self::of("SREM", &[from, member]), Self::of("SADD", &[to, member])].into_iter().collect(),
            ("rpoplpush", [from, to]) => Self::of("LMOVE", &[from, to, b"RIGHT", b"LEFT"]).map(|write| vec![write]),
            // The server has made the trim exact, and takes a LIMIT with that only from its primary.
            ("xadd" | "xtrim", args) => stream_option(args, &["LIMIT"])
                .and_then(|at| Self::of(spec.name, &[&args[..at], args.get(at + 2..)?].concat()))
                .map(|write| vec![write]),
            ("restore-asking", args) => Self::of("RESTORE", args).map(|write| vec![write]),
            _ => None,
        };
        parts.unwrap_or_else(|| vec![Self::new(spec, request)])
    }

    /// The command `name`, if it takes so many `args`.
    pub(super) fn of(name: &str, args: &[&[u8]]) -> Option<Self> {
        let request = Request::new(&[&[name.as_bytes()], args].concat());
        Some(Self::new(command::lookup(&request).ok()?, request))
    }

    fn new(spec: &'static CommandSpec, request: Request) -> Self {
        let mut keys = Keys::new();
        let beyond = command::keys(spec, &request, &mut keys).err();
        Self { request, spec, keys, beyond }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|key| self.request.arg(key.index as usize))
    }

    /// The keys that it may change.
    pub(crate) fn written(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().filter(|key| key.access == Access::Write).map(|key| self.request.arg(key.index as usize))
    }

    pub(crate) fn words(&self) -> Vec<Bytes> {
        (0..self.request.argc()).map(|index| self.request.arg_bytes(index)).collect()
    }

    /// Whether it leaves its one key in a state that does not depend on the one before.
    pub(crate) fn overwrites(&self) -> bool {
        self.spec.name == "unlink" || self.spec.name == "set" && !self.has_word(3, &["KEEPTTL"])
    }

    /// Whether one of its arguments from `first` on is among `words`.
    pub(crate) fn has_word(&self, first: usize, words: &[&str]) -> bool {
        self.request.args_from(first).any(|arg| is_among(arg, words))
    }

    /// Of an LMOVE: the half that takes the element.
    pub(crate) fn pop(&self) -> Option<Self> {
        let side = (self.spec.name == "lmove").then(|| self.request.arg(3))?;
        Self::of(if is_among(side, &["LEFT"]) { "LPOP" } else { "RPOP" }, &[self.request.arg(1)])
    }

    /// The other half, for `element`.
    pub(crate) fn push(&self, element: &[u8]) -> Request {
        Request::new(&[if self.has_word(4, &["LEFT"]) { &b"LPUSH"[..] } else { b"RPUSH" }, self.request.arg(2), element])
    }

    /// Whether a server takes it only from its primary: an idempotent XADD, which has got its ID.
    pub(crate) fn is_only_for_replicas(&self) -> bool {
        self.spec.name == "xadd" && stream_option(&Vec::from_iter(self.request.args_from(1)), &["IDMP", "IDMPAUTO"]).is_some()
    }

    /// Whether every server that can hold its keys also knows it, and does the same at a later time.
    pub(crate) fn is_portable(&self) -> bool {
        match self.spec.name {
            "bitop" => is_among(self.request.arg(1), &["AND", "OR", "XOR", "NOT"]),
            "xadd" | "xtrim" => !self.has_word(2, &["KEEPREF", "DELREF", "ACKED", "IDMP", "IDMPAUTO"]),
            "zunionstore" | "zinterstore" => !self.has_word(4, &["COUNT"]),
            "geosearchstore" => !self.has_word(3, &["BYPOLYGON"]),
            // These also name fields that had expired and were not deleted yet, which a restore would revive.
            "hpersist" | "hpexpireat" => self.request.args_from(2).skip_while(|word| !is_among(word, &["FIELDS"])).count() == 3,
            "hsetex" | "hgetex" | "hgetdel" | "delifeq" => false,
            name => name.contains('.') || command::index_of(self.spec).is_some(),
        }
    }
}

/// Those of a SET's `options` that are about its expiry.
fn expiry<'a>(mut options: &'a [&'a [u8]]) -> &'a [&'a [u8]] {
    loop {
        options = match options {
            [word, _, ..] if is_among(word, &["EX", "PX", "EXAT", "PXAT"]) => return &options[..2],
            [word, ..] if is_among(word, &["KEEPTTL"]) => return &options[..1],
            [word, _, rest @ ..] if is_among(word, &["IFEQ", "IFNE", "IFDEQ", "IFDNE"]) => rest,
            [_, rest @ ..] => rest,
            [] => return options,
        }
    }
}

/// The position of the first option among `names` in the `args` of an XADD or XTRIM. An entry's fields are no options.
fn stream_option(args: &[&[u8]], names: &[&str]) -> Option<usize> {
    let mut at = 1;
    loop {
        at += match args.get(at..)? {
            [word, ..] if is_among(word, names) => return Some(at),
            [word, next, ..] if is_among(word, &["MAXLEN", "MINID"]) => 2 + usize::from(is_among(next, &["=", "~"])),
            [word, ..] if is_among(word, &["IDMP"]) => 3,
            [word, ..] if is_among(word, &["LIMIT", "IDMPAUTO"]) => 2,
            [word, ..] if is_among(word, &["NOMKSTREAM", "KEEPREF", "DELREF", "ACKED"]) => 1,
            _ => return None,
        };
    }
}

fn is_among(arg: &[u8], words: &[&str]) -> bool {
    words.iter().any(|word| arg.eq_ignore_ascii_case(word.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_prolongation_of_one_field_shows_that_it_was_alive() {
        for (args, is_portable) in [("h 9 GT FIELDS 1 f", true), ("h 9 FIELDS 2 f g", false)] {
            let args = Vec::from_iter(args.split(' ').map(str::as_bytes));
            assert_eq!(Write::of("HPEXPIREAT", &args).map(|write| write.is_portable()), Some(is_portable));
        }
    }
}
