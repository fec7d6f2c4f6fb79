//! The replay's own connections to the reference and to the target. They load, compare, copy and delete keys.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use weft_redis::resp::{Info, Request, Value};
use weft_shards::topology::layout::key_text;

use super::compare::{Allowance, Outcome, State, code};
use super::link::{Endpoint, Link};
use super::step::{Call, Doubt, Key};
use crate::copier::{Entry, is_refusal_of_dump};
use crate::job::unix_ms;

pub(super) struct Sides {
    pub(super) endpoints: [Rc<Endpoint>; 2],
    pub(super) links: [Link; 2],
    pub(super) allowance: Allowance,
    /// The keys that may differ from now on without a fault.
    marks: HashMap<Key, Mark>,
    /// The keys that got their expiry at the target from the replay's own copy. The target may have lost the original one.
    given_expiry: HashSet<Key>,
    /// How the names begin that a script may have written on one side only, unseen.
    pub(super) parted_stems: BTreeSet<Bytes>,
}

#[derive(Clone, Copy)]
enum Mark {
    /// A hash whose fields expire.
    ExpiringFields,
    /// A stream that is trimmed to about this length. Where a server cuts depends on the size of the IDs.
    Trimmed(i64),
    /// The target has refused a copy.
    Stale,
}

/// A key on both sides.
pub(super) struct Compared {
    pub(super) key: Key,
    pub(super) states: [State; 2],
    pub(super) outcome: Outcome,
    /// A time before the states were read, in milliseconds since 1970.
    read_ms: u64,
    read_duration: Duration,
}

/// A position in the keys of one side.
pub(super) struct Listing {
    side: usize,
    /// The present one last.
    databases: Vec<u32>,
    cursor: Bytes,
    /// How many keys it had at first.
    pub(super) count: u64,
}

impl Sides {
    pub(super) fn new(endpoints: [Rc<Endpoint>; 2]) -> Self {
        let allowance = Allowance { start_ms: unix_ms(), lag_ms: 0, has_hashes: false };
        Self {
            links: endpoints.each_ref().map(Link::new),
            endpoints,
            allowance,
            marks: HashMap::new(),
            given_expiry: HashSet::new(),
            parted_stems: BTreeSet::new(),
        }
    }

    /// Allows for a target whose clock is not that of this machine.
    pub(super) async fn compare_clocks(&mut self) -> Result<()> {
        let time = self.links[TARGET].call(0, &[b"TIME"]).await?;
        let numbers = time.items().unwrap_or_default().iter().filter_map(|part| str::from_utf8(part.text()?).ok()?.parse().ok());
        if let [seconds, micros] = Vec::<u64>::from_iter(numbers)[..] {
            let its_ms = seconds.saturating_mul(1000).saturating_add(micros / 1000);
            self.allowance.start_ms = self.allowance.start_ms.min(its_ms);
            self.allowance.lag_ms = its_ms.abs_diff(unix_ms()).min(SKEW_MS_MAX);
        }
        Ok(())
    }

    /// Notes that both sides have run something since `start`.
    pub(super) fn note_lag(&mut self, start: Instant) {
        self.allowance.lag_ms = self.allowance.lag_ms.max(start.elapsed().as_millis() as u64 + 1);
    }

    /// Notes the lasting doubts that `call` casts on its key.
    pub(super) fn note(&mut self, call: &Call) {
        let mark = if call.may_expire_fields() { Some(Mark::ExpiringFields) } else { call.approximate_length().map(Mark::Trimmed) };
        if let Some((mark, (key, _))) = mark.zip(call.keys.first()) {
            self.mark(key, mark);
        }
    }

    /// Why `key` may differ without a fault. Trimming counts only for what `reads_streams`.
    pub(super) async fn lasting_doubt(&mut self, key: &Key, reads_streams: bool) -> Result<Option<Doubt>> {
        if self.parted_stems.iter().any(|stem| key.1.starts_with(stem)) {
            return Ok(Some(Doubt::EarlierScript));
        }
        Ok(match self.marks.get(key).copied() {
            Some(Mark::ExpiringFields) => Some(Doubt::Expiry),
            Some(Mark::Stale) => Some(Doubt::EarlierDifference),
            Some(Mark::Trimmed(length)) if reads_streams => {
                let now = self.links[REFERENCE].call(key.0, &[b"XLEN", &key.1]).await?;
                now.integer().is_some_and(|now| now >= length).then_some(Doubt::Trimming)
            }
            Some(Mark::Trimmed(_)) | None => None,
        })
    }

    /// Whether keys expire at the reference, or have. A list or a count of keys then depends on the instant.
    pub(super) async fn has_expiries(&mut self) -> Result<bool> {
        let text = self.links[REFERENCE].info("default").await?.unwrap_or_default();
        let info = Info::new(&text);
        let mut counts = info.fields().filter_map(|(_, value)| Info::part(value, "expires")).chain(info.get("expired_keys"));
        Ok(counts.any(|count| count != "0"))
    }

    /// Compares at most [`DUMPS_MAX`] `keys`. The reference is read first: what has expired there has expired at the target.
    pub(super) async fn compare(&mut self, keys: &[Key]) -> Result<Vec<Compared>> {
        let (start, read_ms) = (Instant::now(), unix_ms());
        let expected = read(&mut self.links[REFERENCE], keys).await?;
        let found = read(&mut self.links[TARGET], keys).await?;
        let read_duration = start.elapsed();
        let allowance = Allowance { lag_ms: self.allowance.lag_ms + read_duration.as_millis() as u64, ..self.allowance };
        let mut all = Vec::new();
        for ((key, expected), found) in keys.iter().zip(expected).zip(found) {
            let mut outcome = allowance.states(&expected, &found);
            if matches!(outcome, Outcome::Different(_)) {
                outcome = self.lasting_doubt(key, true).await?.map_or(outcome, Outcome::Unjudged);
            }
            all.push(Compared { key: key.clone(), states: [expected, found], outcome, read_ms, read_duration });
        }
        Ok(all)
    }

    /// Gives the target the reference's state of a key, so that later requests can be judged.
    pub(super) async fn align(&mut self, compared: &Compared) -> Result<()> {
        let State { ttl, dump } = &compared.states[REFERENCE];
        let expiry = ttl.integer().and_then(|ttl| u64::try_from(ttl).ok()).map_or(0, |ttl| compared.read_ms + ttl);
        // The copy expires earlier than its original, by at most the time that it took to read that.
        self.allowance.lag_ms = self.allowance.lag_ms.max(compared.read_duration.as_millis() as u64 + 1);
        let (db, key) = compared.key.clone();
        if expiry > 0 && compared.states[TARGET].ttl == Value::Integer(NO_EXPIRY) && self.given_expiry.len() < MARKS_MAX {
            self.given_expiry.insert((db, Bytes::copy_from_slice(&key)));
        }
        let entry = Entry { expiry, dump: dump.text().cloned().unwrap_or_default(), ..Entry::absent(key) };
        if write(&mut self.links[TARGET], &[(db, entry)]).await?.is_some() {
            self.mark(&compared.key, Mark::Stale);
        }
        Ok(())
    }

    /// Whether the target has had `key` without an expiry, until [`Self::align`] gave it one.
    pub(super) fn was_given_expiry(&self, key: &Key) -> bool {
        self.given_expiry.contains(key)
    }

    /// Writes `entries` to both sides.
    pub(super) async fn load(&mut self, entries: &[(u32, Entry)]) -> Result<()> {
        for (link, name) in self.links.iter_mut().zip(["the temporary server", "the target"]) {
            if let Some((key, error)) = write(link, entries).await? {
                bail!("{name} refuses {key} with {}", code(&error).escape_ascii());
            }
        }
        Ok(())
    }

    /// Begins to list the keys of `side`. `None` if it cannot, like twemproxy.
    pub(super) async fn listing(&mut self, side: usize) -> Result<Option<Listing>> {
        let Some(info) = self.links[side].info("keyspace").await? else { return Ok(None) };
        if self.links[side].call(0, &[b"SCAN", b"0"]).await?.items().is_none() {
            return Ok(None);
        }
        let mut databases = Vec::from_iter(Info::new(&info).databases().map(|(db, _)| db).filter(|db| *db != 0));
        databases.push(0);
        let count = Info::new(&info).databases().map(|(_, keys)| keys.unsigned_abs()).fold(0, u64::saturating_add);
        Ok(Some(Listing { side, databases, cursor: "0".into(), count }))
    }

    /// The next keys of `listing`, which may be none before its end.
    pub(super) async fn list(&mut self, listing: &mut Listing) -> Result<Option<Vec<Key>>> {
        let Some(&db) = listing.databases.last() else { return Ok(None) };
        let reply = self.links[listing.side].call(db, &[b"SCAN", &listing.cursor, b"COUNT", b"200"]).await?;
        let (cursor, names) = page(&reply).with_context(|| format!("cannot list the keys of {}", self.endpoints[listing.side].address))?;
        if cursor == "0" {
            listing.databases.pop();
        }
        listing.cursor = cursor.clone();
        Ok(Some(names.iter().filter_map(Value::text).map(|name| (db, name.clone())).collect()))
    }

    /// The replies of `side` to `command` for each of `keys`.
    pub(super) async fn for_each<'a>(&mut self, side: usize, command: &str, keys: impl IntoIterator<Item = &'a Key>) -> Result<Vec<Value>> {
        self.links[side].ask(keys.into_iter().map(|key| about(command, key))).await
    }

    fn mark(&mut self, key: &Key, mark: Mark) {
        if self.marks.len() < MARKS_MAX && !self.marks.contains_key(key) {
            // The name must not keep its whole request in memory.
            self.marks.insert((key.0, Bytes::copy_from_slice(&key.1)), mark);
        }
    }
}

/// The cursor and the elements in a reply to SCAN or its relatives.
pub(super) fn page(reply: &Value) -> Option<(&Bytes, &[Value])> {
    let [cursor, elements] = reply.items()? else { return None };
    cursor.text().zip(elements.items())
}

fn about(command: &str, (db, name): &Key) -> (u32, Request) {
    (*db, Request::new(&[command.as_bytes(), name]))
}

async fn read(link: &mut Link, keys: &[Key]) -> Result<Vec<State>> {
    let replies = link.ask(keys.iter().flat_map(|key| [about("PTTL", key), about("DUMP", key)])).await?;
    Ok(replies.as_chunks().0.iter().map(|[ttl, dump]| State { ttl: ttl.clone(), dump: dump.clone() }).collect())
}

/// Writes `entries`. Returns the first key that is refused, with the error.
async fn write(link: &mut Link, entries: &[(u32, Entry)]) -> Result<Option<(String, Bytes)>> {
    let requests = |(db, entry): &(u32, Entry), has_refused| {
        Vec::from_iter(entry.commands(has_refused).iter().map(|words| (*db, Request::new(words))))
    };
    let batches = Vec::from_iter(entries.iter().map(|entry| requests(entry, false)));
    let mut replies = link.ask(batches.concat()).await?.into_iter();
    for (entry, batch) in entries.iter().zip(&batches) {
        let mut own = Vec::from_iter(replies.by_ref().take(batch.len()));
        if own.iter().filter_map(Value::error).any(|error| is_refusal_of_dump(error)) {
            own = link.ask(requests(entry, true)).await?;
        }
        if let Some(error) = own.iter().find_map(Value::error) {
            return Ok(Some((key_text(entry.0, &entry.1.key), error.clone())));
        }
    }
    Ok(None)
}

/// The plain server, whose replies are right by definition.
pub(super) const REFERENCE: usize = 0;
/// What is under test.
pub(super) const TARGET: usize = 1;

/// The reply to PTTL for a key without one.
const NO_EXPIRY: i64 = -1;

/// How many values are in memory at once.
pub(super) const DUMPS_MAX: usize = 64;
const MARKS_MAX: usize = 100_000;
/// A clock that is further off is a fault.
const SKEW_MS_MAX: u64 = 2000;
