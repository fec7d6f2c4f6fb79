//! Which rights a command needs on each of its keys, as the servers' ACLs see it.
//!
//! That is another question than [`Access`], by which weft locks keys. EXISTS reads a key, but needs no right to read its value. SET without
//! GET only writes.

use std::ops::Range;

use bitflags::bitflags;
use smallvec::SmallVec;

use super::keys::{Access, KeyRule, Keys, keys, range_of};
use super::row::{RW, VARIABLE_FLAGS};
use super::spec::{CommandSpec, KeyFlags, KeySpec};
use crate::resp::{Request, is_option};

bitflags! {
    /// Rights on a key.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Needs: u8 {
        /// To read its value.
        const READ = 1;
        /// To change, add or delete data.
        const WRITE = 1 << 1;
    }
}

/// The argument that names a key, and what the command needs there.
pub type Needed = SmallVec<(usize, Needs), 4>;

/// The keys of `request`, whose row is `spec`. There are none if the request names them in a way that its command refuses.
pub fn needs(spec: &CommandSpec, request: &Request) -> Needed {
    let mut needed = Needed::new();
    if spec.name == "migrate" {
        needed.extend(migrated(request).map(|index| (index, Needs::all())));
        return needed;
    }
    if let KeyRule::First(_) | KeyRule::Specs = spec.key_rule {
        for key_spec in spec.keys.iter().filter(|key_spec| key_spec.is_key()) {
            match range_of(spec, key_spec, request) {
                Ok(Some((first, last, step))) => {
                    needed.extend((first..=last).step_by(step).map(|index| (index, needs_of(spec, key_spec, request))));
                }
                Ok(None) => {}
                Err(_) => return Needed::new(),
            }
        }
        return needed;
    }
    let mut found = Keys::new();
    // An error may say that there are other keys, which the arguments do not name.
    let _ = keys(spec, request, &mut found);
    needed.extend(found.iter().map(|key| {
        let needs = match (spec.key_rule, key.access) {
            (_, Access::Read) | (KeyRule::Streams, _) => Needs::READ,
            (KeyRule::Bitfield | KeyRule::Move, Access::Write) => Needs::all(),
            (_, Access::Write) => Needs::WRITE,
        };
        (key.index as usize, needs)
    }));
    needed
}

/// The keys of `MIGRATE host port key database timeout [COPY] [REPLACE] [AUTH password | AUTH2 user password] [KEYS key …]`. weft refuses the
/// command, but ACL DRYRUN tells about it too.
fn migrated(request: &Request) -> Range<usize> {
    let mut index = 6;
    while index < request.argc() && request.arg(3).is_empty() {
        let is = |word: &[u8]| is_option(request.arg(index), word);
        match () {
            () if is(b"keys") => return index + 1..request.argc(),
            () if is(b"auth") => index += 2,
            () if is(b"auth2") => index += 3,
            () => index += 1,
        }
    }
    3..4
}

fn needs_of(spec: &CommandSpec, key_spec: &KeySpec, request: &Request) -> Needs {
    // SET reads the value only if it returns it.
    if reads_by_option(spec) && !request.args_from(3).any(|arg| is_option(arg, "GET")) {
        return Needs::WRITE;
    }
    key_spec.needs()
}

/// Whether the command reads the value only with the option GET.
pub(super) fn reads_by_option(spec: &CommandSpec) -> bool {
    let variable = KeyFlags::from_bits_retain(RW | VARIABLE_FLAGS);
    matches!(spec.key_rule, KeyRule::First(_)) && spec.keys.first().is_some_and(|key_spec| key_spec.flags.contains(variable))
}

impl KeySpec {
    /// What the command needs on the spec's keys.
    pub(super) fn needs(&self) -> Needs {
        let writes = KeyFlags::INSERT | KeyFlags::DELETE | KeyFlags::UPDATE;
        let read = if self.flags.contains(KeyFlags::ACCESS) { Needs::READ } else { Needs::empty() };
        read | if self.flags.intersects(writes) { Needs::WRITE } else { Needs::empty() }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::command::lookup;

    #[test]
    fn a_command_needs_on_its_keys_what_a_server_asks_for() {
        for (line, expected) in [
            ("get k", "k:r"),
            ("exists a b", "a: b:"),
            ("set k v", "k:w"),
            ("set k get", "k:w"),
            ("set k v ex 1 GET", "k:rw"),
            ("incr k", "k:rw"),
            ("lpush k v", "k:w"),
            ("del k", "k:w"),
            ("copy a b", "a:r b:w"),
            ("copy a b db 1", "a:r b:w"),
            ("mset a 1 b 2", "a:w b:w"),
            ("bitfield k get u4 0", "k:r"),
            ("bitfield k set u4 0 1", "k:rw"),
            ("sort k by w_* store d", "k:r d:w"),
            ("georadius k 0 0 1 m store d", "k:r d:w"),
            ("xread streams a b 0 0", "a:r b:r"),
            ("xreadgroup group g c streams a >", "a:r"),
            ("eval s 1 k a", "k:rw"),
            ("eval_ro s 1 k a", "k:r"),
            ("eval s 3 k a", ""),
            ("eval s -1 k a", ""),
            ("migrate h 1 k 0 5", "k:rw"),
            ("migrate h 1  0 5 auth keys keys a b", "a:rw b:rw"),
            ("publish c m", ""),
            ("spublish c m", ""),
        ] {
            let request = Request::new(&line.split(' ').collect::<Vec<_>>());
            let found = needs(lookup(&request).unwrap(), &request);
            let word = |(index, needs): &(usize, Needs)| {
                let letters =
                    [(Needs::READ, "r"), (Needs::WRITE, "w")].map(|(need, letter)| if needs.contains(need) { letter } else { "" });
                format!("{}:{}", std::str::from_utf8(request.arg(*index)).unwrap(), letters.concat())
            };
            assert_eq!(found.iter().map(word).collect::<Vec<_>>().join(" "), expected, "{line}");
        }
    }
}
