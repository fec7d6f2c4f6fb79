//! What the calls of each script have cost, for `WEFT SCRIPTS`, `/metrics` and the console, and which of its keys they have used.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::affinity::{Affinity, Rule};
use crate::resp::{ReplyWriter, Request};
use crate::topology::Mode;
use crate::txn::compute::{CrossShardCommand, Search};

/// The usage of scripts by their digest, and of functions by their name.
#[derive(Debug, Default)]
pub(crate) struct Usages(Mutex<HashMap<String, Usage>>);

/// The calls of one script through this process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) calls: u64,
    /// The calls that had keys at several participants.
    pub(crate) spanning: u64,
    /// How often a shard has run it.
    pub(crate) runs: u64,
    pub(crate) time: Duration,
    /// See [`CrossShardCommand::used`].
    used: Option<u64>,
    apart: Option<Apart>,
}

/// The keys of the last call that spanned participants.
#[derive(Clone, Debug)]
struct Apart {
    /// Two of them that lie apart, cut.
    keys: [Bytes; 2],
    /// How many bytes at the beginning all of them share.
    shared: usize,
}

impl Usages {
    /// Notes so many `calls` and `runs` of the script of `request` where its keys are. A call that goes on elsewhere counts there.
    pub(crate) fn note(&self, request: &Request, calls: u64, runs: u64, time: Duration) {
        self.update(request, |usage| (usage.calls, usage.runs, usage.time) = (usage.calls + calls, usage.runs + runs, usage.time + time));
    }

    /// Notes a call that `search` has computed on copies.
    pub(crate) fn note_computed(&self, command: &CrossShardCommand, search: &Search, time: Duration) {
        let names = || command.keys.iter().map(|(key, _)| command.request.arg(key.index as usize));
        let used = (0..64).zip(names()).filter(|(_, name)| search.used.contains(*name)).fold(0, |used, (position, _)| used | 1 << position);
        let other = command.keys.iter().position(|(_, place)| *place != command.keys[0].1).and_then(|other| names().nth(other));
        let apart = names().next().zip(other).map(|(first, other)| {
            let keys = [first, other].map(|name| Bytes::copy_from_slice(&name[..name.len().min(NAME_BYTES_MAX)]));
            let shared = names().map(|name| name.iter().zip(&keys[0]).take_while(|(one, other)| one == other).count()).min();
            Apart { shared: shared.unwrap_or(0), keys }
        });
        self.update(&command.request, |usage| {
            *usage = Usage {
                calls: usage.calls + 1,
                spanning: usage.spanning + u64::from(apart.is_some()),
                runs: usage.runs + search.runs,
                time: usage.time + time,
                used: Some(usage.used.unwrap_or(0) | used),
                apart: apart.or(usage.apart.take()),
            };
        });
    }

    /// See [`CrossShardCommand::used`].
    pub(crate) fn used(&self, request: &Request) -> Option<u64> {
        let name = name(request);
        self.lock().get(&name)?.used
    }

    /// The scripts that have taken most time, in that order.
    pub(crate) fn costliest(&self) -> Vec<(String, Usage)> {
        let mut all = Vec::from_iter(self.lock().clone());
        all.sort_unstable_by_key(|(_, usage)| std::cmp::Reverse(usage.time));
        all.truncate(SHOWN_MAX);
        all
    }

    /// Writes the reply to WEFT SCRIPTS. Unless it `shows_keys`, nothing in it comes from the name of a key.
    pub(crate) fn write(&self, reply: &mut ReplyWriter<'_>, mode: Mode, shows_keys: bool) {
        let scripts = self.costliest();
        reply.array(scripts.len());
        for (name, Usage { calls, spanning, runs, time, apart, .. }) in scripts {
            let apart = apart.as_ref().filter(|_| shows_keys);
            reply.map(8);
            reply.bulk(b"script");
            reply.bulk(name.as_bytes());
            for (field, number) in [("calls", calls), ("spanning-calls", spanning), ("runs", runs), ("time-us", time.as_micros() as u64)] {
                reply.bulk(field.as_bytes());
                reply.integer(number as i64);
            }
            reply.bulk(b"keys");
            reply.array(apart.map_or(0, |apart| apart.keys.len()));
            apart.iter().flat_map(|apart| &apart.keys).for_each(|key| reply.bulk(key));
            let rule = apart.filter(|_| mode == Mode::Static).and_then(Apart::rule);
            for (field, advice) in [("hash-tag", apart.and_then(Apart::tag)), ("affinity", rule)] {
                reply.bulk(field.as_bytes());
                match advice {
                    Some(advice) => reply.bulk(&advice),
                    None => reply.null(),
                }
            }
        }
    }

    fn update(&self, request: &Request, change: impl FnOnce(&mut Usage)) {
        let (name, mut all) = (name(request), self.lock());
        if all.len() >= KEPT_MAX && !all.contains_key(&name) {
            // A client that makes a script for each call must not push out those that cost most.
            let mut times = Vec::from_iter(all.values().map(|usage| usage.time));
            let median = *times.select_nth_unstable(KEPT_MAX / 2).1;
            all.retain(|_, usage| usage.time > median);
        }
        change(all.entry(name).or_default());
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Usage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Apart {
    /// The shared beginning of the keys, up to its last separator.
    fn beginning(&self) -> Option<&[u8]> {
        let end = self.keys[0][..self.shared].iter().rposition(|byte| b":./|_-".contains(byte)).filter(|end| *end > 0)?;
        Some(&self.keys[0][..=end]).filter(|beginning| !has_brace(beginning))
    }

    /// A hash tag for all keys: one that they have already, their beginning, or the first key itself, which may then keep its name.
    fn tag(&self) -> Option<Vec<u8>> {
        let own = self.keys.iter().find_map(|key| Affinity::default().group(key)).map(<[u8]>::to_vec);
        let text = self.beginning().map_or(&self.keys[0][..], |beginning| &beginning[..beginning.len() - 1]);
        own.or_else(|| (!text.is_empty() && !has_brace(text)).then(|| [b"{", text, b"}"].concat()))
    }

    fn rule(&self) -> Option<Vec<u8>> {
        let rule = format!("{}*", std::str::from_utf8(self.beginning()?).ok()?);
        rule.parse::<Rule>().ok().map(|_| rule.into_bytes())
    }
}

fn has_brace(text: &[u8]) -> bool {
    memchr::memchr2(b'{', b'}', text).is_some()
}

/// The digest of the script that `request` calls, or the name of its function.
fn name(request: &Request) -> String {
    let (verb, script) = (request.arg(0), request.arg(1));
    match verb.eq_ignore_ascii_case(b"eval") || verb.eq_ignore_ascii_case(b"eval_ro") {
        true => sha1_smol::Sha1::from(script).digest().to_string(),
        false => script[..script.len().min(NAME_BYTES_MAX)].to_ascii_lowercase().escape_ascii().to_string(),
    }
}

const KEPT_MAX: usize = 1_000;

/// Each has four series in `/metrics`.
const SHOWN_MAX: usize = 100;

const NAME_BYTES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_that_run_once_leave_room_for_the_costly_ones() {
        let usages = Usages::default();
        usages.note(&Request::new(&["FCALL", "Costly", "0"]), 1, 2, Duration::from_secs(1));
        for number in 0..3 * KEPT_MAX {
            usages.note(&Request::new(&["EVAL", &format!("return {number}"), "0"]), 1, 1, Duration::from_micros(50));
        }
        let (name, usage) = &usages.costliest()[0];
        assert_eq!((&name[..], usage.runs), ("costly", 2));
        assert!(usages.lock().len() <= KEPT_MAX);
    }
}
