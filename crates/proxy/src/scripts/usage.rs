//! What the calls of each script have cost, for `WEFT SCRIPTS`, `/metrics` and the console, and which of its keys they have used.
//!
//! If there are more scripts than the list has room for, it ends with those of the others that have the slowest calls. The fields `keys`,
//! `hash-tag` and `affinity` are empty unless the user may read all keys.
//!
//! This is no part of the [table](super::table) of texts. A function keeps its usage when its text changes, and a single server runs calls
//! whose text weft lacks. Usage also outlasts SCRIPT FLUSH, and the cheapest script is evicted instead of the oldest.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use weft_advise::ScriptCalls;
use weft_copies::{CrossShardCommand, Profile, Search};
use weft_redis::command::script::Unproven;
use weft_redis::resp::{ReplyWriter, Request};
use weft_routing::slot_map::Mode;
use weft_scripts::plan::CallPlan;

use super::group_backoff::GroupBackoff;
use crate::clients::call::script_name as name;

/// The usage of scripts by their digest, and of functions by their name.
#[derive(Debug, Default)]
pub(crate) struct Usages(Mutex<HashMap<Vec<u8>, Usage>>);

/// The calls of one script through this process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) calls: u64,
    /// The calls that had keys at several participants.
    pub(crate) cross_shard_calls: u64,
    /// How often a shard has run it.
    pub(crate) runs: u64,
    pub(crate) time: Duration,
    /// `None` before its first call on copies.
    profile: Option<Profile>,
    /// Two keys that lay apart in the last cross-shard call, cut.
    apart: Option<[Bytes; 2]>,
    /// Why the latest unproven call had no proof. `None` if all calls had one.
    unproven: Option<Unproven>,
    backoff: GroupBackoff,
    /// The latest cross-shard calls. A reader analyses them without the lock.
    latest: Arc<ScriptCalls>,
}

impl Usages {
    /// Notes so many `calls` and `runs` of the script of `request` where its keys are. A call that goes on elsewhere counts there.
    pub(crate) fn note(&self, request: &Request, calls: u64, runs: u64, time: Duration) {
        self.note_named(&name(request), calls, runs, time);
    }

    /// The same for the script whose digest is `name`.
    pub(crate) fn note_named(&self, name: &[u8], calls: u64, runs: u64, time: Duration) {
        self.update(name, |usage| {
            usage.calls += calls;
            usage.runs += runs;
            usage.time += time;
        });
    }

    /// Notes why the call `request` has no proof, if its `plan` has none.
    pub(crate) fn note_proof(&self, request: &Request, plan: &CallPlan) {
        if let Err(reason) = plan.proof {
            self.update(&name(request), |usage| usage.unproven = Some(reason));
        }
    }

    /// Lets `change` have the back-off of the script of `request`.
    pub(crate) fn with_backoff<T>(&self, request: &Request, change: impl FnOnce(&mut GroupBackoff) -> T) -> T {
        self.update(&name(request), |usage| change(&mut usage.backoff))
    }

    /// What `read` finds in that back-off. A script gets no entry for this.
    pub(crate) fn of_backoff<T>(&self, request: &Request, read: impl FnOnce(&GroupBackoff) -> T) -> T {
        let name = name(request);
        read(self.lock().get(&name[..]).map_or(&GroupBackoff::default(), |usage| &usage.backoff))
    }

    /// Notes a call that `search` has computed on copies.
    pub(crate) fn note_computed(&self, command: &CrossShardCommand, search: &Search, time: Duration) {
        let names = || command.keys.iter().map(|(key, _)| command.request.arg(key.index as usize));
        let other = command.keys.iter().position(|(_, place)| *place != command.keys[0].1).and_then(|other| names().nth(other));
        let cut = |name: &[u8]| Bytes::copy_from_slice(&name[..name.len().min(NAME_BYTES_MAX)]);
        let apart = names().next().zip(other).map(|(first, other)| [cut(first), cut(other)]);
        self.update(&name(&command.request), |usage| {
            usage.calls += 1;
            usage.runs += search.runs;
            usage.time += time;
            usage.backoff.note_end();
            if let Some(script) = &command.script {
                usage.profile.get_or_insert_default().add(&script.profile.borrow());
            }
            if apart.is_some() {
                usage.cross_shard_calls += 1;
                usage.apart = apart;
                Arc::make_mut(&mut usage.latest).note(names(), command.keys.len().saturating_sub(command.hidden));
            }
        });
    }

    /// What the calls of the script of `request` have needed of their keys.
    pub(crate) fn profile(&self, request: &Request) -> Option<Profile> {
        let name = name(request);
        self.lock().get(&name[..])?.profile.clone()
    }

    /// The scripts that have taken most time, in that order. The last places go to the slowest of the others, however seldom they run.
    pub(crate) fn costliest(&self) -> Vec<(String, Usage)> {
        let mut all = Vec::from_iter(self.lock().clone());
        all.sort_unstable_by_key(|(_, usage)| std::cmp::Reverse(usage.time));
        if all.len() > SHOWN_MAX {
            let others = &mut all[SHOWN_MAX - SLOWEST_MAX..];
            others.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.time.as_micros() / u128::from(usage.calls.max(1))));
            others[..SLOWEST_MAX].sort_by_key(|(_, usage)| std::cmp::Reverse(usage.time));
        }
        all.into_iter().take(SHOWN_MAX).map(|(name, usage)| (name.escape_ascii().to_string(), usage)).collect()
    }

    /// Writes the reply to WEFT SCRIPTS. Unless it `shows_keys`, nothing in it comes from the name of a key.
    pub(crate) fn write(&self, reply: &mut ReplyWriter<'_>, mode: Mode, shows_keys: bool) {
        let scripts = self.costliest();
        reply.array(scripts.len());
        for (name, Usage { calls, cross_shard_calls, runs, time, apart, latest, unproven, backoff, .. }) in scripts {
            let apart = apart.as_ref().filter(|_| shows_keys);
            reply.map(11);
            reply.bulk(b"script");
            reply.bulk(name.as_bytes());
            for (field, number) in
                [("calls", calls), ("spanning-calls", cross_shard_calls), ("runs", runs), ("time-us", time.as_micros() as u64)]
            {
                reply.bulk(field.as_bytes());
                reply.integer(number as i64);
            }
            reply.bulk(b"keys");
            reply.array(apart.map_or(0, |keys| keys.len()));
            for key in apart.into_iter().flatten() {
                reply.bulk(key);
            }
            let advice = apart.and_then(|_| latest.advice());
            let tag = advice.as_ref().map(|advice| &advice.hash_tag);
            let rule = advice.as_ref().filter(|_| mode == Mode::Static).and_then(|advice| advice.affinity.as_ref());
            write_text(reply, "hash-tag", tag);
            write_text(reply, "affinity", rule);
            write_proof(reply, unproven);
            write_text(reply, "ungrouped-reason", backoff.latest_obstacle);
        }
    }

    fn update<T>(&self, name: &[u8], change: impl FnOnce(&mut Usage) -> T) -> T {
        let mut all = self.lock();
        if let Some(usage) = all.get_mut(name) {
            return change(usage);
        }
        if all.len() >= KEPT_MAX {
            // A client that makes a script for each call must not push out those that cost most.
            let mut times = Vec::from_iter(all.values().map(|usage| usage.time));
            let median = *times.select_nth_unstable(KEPT_MAX / 2).1;
            all.retain(|_, usage| usage.time > median);
        }
        change(all.entry(name.to_vec()).or_default())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Usage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes the two fields of a map that say whether a script is proven, and if not, why.
pub(crate) fn write_proof(reply: &mut ReplyWriter<'_>, unproven: Option<Unproven>) {
    reply.bulk(b"proven");
    reply.integer(i64::from(unproven.is_none()));
    write_text(reply, "unproven-reason", unproven);
}

/// Writes a `field` of a map whose value is a text or null.
fn write_text(reply: &mut ReplyWriter<'_>, field: &str, value: Option<impl ToString>) {
    reply.bulk(field.as_bytes());
    match value {
        Some(value) => reply.bulk(value.to_string().as_bytes()),
        None => reply.null(),
    }
}

const KEPT_MAX: usize = 1_000;

/// Each has four series in `/metrics`.
const SHOWN_MAX: usize = 100;
const SLOWEST_MAX: usize = 10;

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
