//! The blocking requests that wait.
//!
//! MONITOR shows such a request when it arrives, but not when it is answered. If it really blocked, each side would end it by its own clock.
//! So the replay holds it, tries it after each write to its keys in the order of arrival, and a last time when the log's clock is past its
//! timeout or its client goes on.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use weft_redis::command::{Access, with_least_wait};
use weft_redis::resp::{Request, Value, is_option};

use super::compare::leaves;
use super::sides::Sides;
use super::step::{Key, Step};

pub(super) struct Pop {
    pub(super) step: Step,
    /// For each side, with the least timeout.
    pub(super) requests: [Request; 2],
    /// By the log's clock.
    pub(super) deadline: Duration,
}

#[derive(Default)]
pub(super) struct Pops {
    /// In the order of arrival. Each client has at most one.
    waiting: Vec<Pop>,
    /// How many of them wait for each key.
    keys: HashMap<Key, usize>,
}

impl Pop {
    /// Prepares `step`, which has one blocking call. The `$` of XREAD becomes the last ID that each side has now.
    pub(super) async fn new(step: Step, sides: &mut Sides) -> Result<Self> {
        let call = &step.calls[0];
        let least = call.spec.map_or_else(|| call.request.clone(), |spec| with_least_wait(spec, &call.request));
        let timeout = call.request.args_from(0).zip(least.args_from(0)).find(|(recorded, sent)| recorded != sent);
        let timeout: f64 = timeout.and_then(|(recorded, _)| str::from_utf8(recorded).ok()?.parse().ok()).unwrap_or(f64::MIN_POSITIVE);
        let seconds = if call.name().starts_with('x') { timeout / 1000.0 } else { timeout };
        let wait = Duration::try_from_secs_f64(seconds).ok().filter(|_| timeout > 0.0).unwrap_or(Duration::MAX);

        let mut requests = [least.clone(), least.clone()];
        let streams = if call.name() == "xread" { &call.keys[..] } else { &[] };
        for (request, link) in requests.iter_mut().zip(&mut sides.links) {
            let mut words = Vec::from_iter((0..least.argc()).map(|index| least.arg_bytes(index)));
            for (id, ((db, stream), _)) in words.iter_mut().rev().zip(streams.iter().rev()).filter(|(id, _)| is_option(id, "$")) {
                let last: Value = link.call(*db, &[b"XREVRANGE", stream, b"+", b"-", b"COUNT", b"1"]).await?;
                *id = leaves(&last).into_iter().next().filter(|_| last.error().is_none()).unwrap_or_else(|| "0-0".into());
            }
            *request = Request::new(&words);
        }
        Ok(Self { deadline: step.time.saturating_add(wait), step, requests })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.step.keys().map(|(key, _)| key)
    }
}

impl Pops {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn insert(&mut self, index: usize, pop: Pop) {
        for key in pop.keys() {
            *self.keys.entry(key.clone()).or_default() += 1;
        }
        self.waiting.insert(index, pop);
    }

    /// Takes the first one that `is_wanted` from `start` on, and tells where it was.
    pub(super) fn take(&mut self, start: usize, is_wanted: impl Fn(&Pop) -> bool) -> Option<(usize, Pop)> {
        let index = start + self.waiting.get(start..)?.iter().position(is_wanted)?;
        let pop = self.waiting.remove(index);
        for key in pop.keys() {
            if let Some(count) = self.keys.remove(key).filter(|count| *count > 1) {
                self.keys.insert(key.clone(), count - 1);
            }
        }
        Some((index, pop))
    }

    pub(super) fn has_client(&self, client: &Bytes) -> bool {
        self.waiting.iter().any(|pop| pop.step.client == client)
    }

    /// The keys that `step` may write and some request waits for.
    pub(super) fn woken_by(&self, step: &Step) -> Vec<Key> {
        let written = step.keys().filter(|(key, access)| *access == Access::Write && self.keys.contains_key(key));
        written.map(|(key, _)| key.clone()).collect()
    }
}
