//! SORT and SORT_RO with patterns, whose keys are known only when the elements are.
//!
//! Each round reads everything that is known to be needed, at one moment: at first the source alone. The result is the answer, or further
//! keys to read. Then the next round reads everything again, with those keys. The last round is the one that has elements, weights and
//! values of one moment. Without interference that takes two rounds, or three where LIMIT excludes some of the values.
//!
//! A sort that only reads takes a snapshot each time. A sort that stores holds the keys that it reads, as [`compute`](super) does, and
//! stores under the same locks. Inside a transaction the same happens on copies: [`steps`](crate::steps).
//!
//! A static shard that is known to have all the keys sorts by itself. That is so if it is the only shard, or if all patterns have hash
//! tags. The names of the keys are not known yet, so their locks cannot be checked. The [lock set](weft_txn::protocol::lock_set) stands for
//! all of them. While the lock set is not empty, the sort takes the longer way. So it does if an element makes a pattern such as `*` name
//! one of weft's own keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::Instant;
use weft_metrics::Counter;
use weft_redis::command::{self, Arranged, KeyRef, Known, Lookup, Sort};
use weft_redis::resp::{Proto, ReplyWriter, Request, ServerError, Value, error_reply};
use weft_routing::plan::{Placed, Way};
use weft_routing::route::{self, Place, RouteError, Routed, Routing};
use weft_shards::upstream::{give_way_after, reply_room};
use weft_txn::hold::Hold;
use weft_txn::{ExecError, Executed, single};

use crate::computations::Computations;
use crate::copy::image::integer;
use crate::room;
use crate::round::{Round, Setback};

type Lookups = BTreeSet<Lookup>;

/// What one round reads.
#[derive(Default)]
pub(super) struct Reads {
    /// The reads of the source, then the lookups.
    pub(super) commands: Vec<Routed>,
    lookups: Vec<Lookup>,
    /// Lookups of weft's internal keys: for clients these do not exist.
    hidden: Vec<Lookup>,
}

impl Computations {
    /// Runs a SORT or SORT_RO with patterns, in the `way` of its plan.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn sort(&self, way: Way, command: &Placed, proto: Proto) -> Result<Bytes, ExecError> {
        let Placed { spec, ref request, db, ref keys } = *command;
        let sort = Sort::parse(spec, request).map_err(|text| ExecError::Rejected(text.to_owned()))?;
        if let (Way::OneShard, Some((_, place))) = (way, keys.first()) {
            let routed = Routed::new(spec, request.clone(), *place, keys.iter().map(|(key, _)| *key).collect());
            if let Some(reply) = self.sort_at_shard(&sort, routed, proto).await? {
                return Ok(reply);
            }
        }
        let start = Instant::now();
        let mut wanted = BTreeSet::new();
        for round in 0.. {
            room::begin_round(room::of_lookups(&wanted)).await?;
            give_way_after(wanted.len()).await;
            let reads = self.reads(&sort, &wanted, db)?;
            give_way_after(wanted.len()).await;
            let sorted = match sort.destination() {
                None => self.sort_reading(&sort, reads, &mut wanted, proto).await,
                Some(destination) => self.sort_storing(&sort, reads, &mut wanted, destination, db).await,
            };
            match sorted {
                Ok(reply) => return Ok(reply),
                Err(Setback::Failed(error)) => return Err(error),
                Err(Setback::More | Setback::NoRoom | Setback::UnderLocks) => {}
                Err(Setback::Again) => {
                    self.shards.counts.count(Counter::ComputeAgain);
                    self.shards.pause(round).await;
                }
            }
            if round >= ROUNDS_OWED && start.elapsed() >= self.shards.config.lock_wait_timeout {
                break;
            }
        }
        self.shards.counts.count(Counter::LockTimeouts);
        Err(ExecError::LockWait)
    }

    /// Lets the shard of `command` sort. `None` if it has a lock, or if the sort may look up an internal key.
    async fn sort_at_shard(&self, sort: &Sort, command: Routed, proto: Proto) -> Result<Option<Bytes>, ExecError> {
        let waits = &self.engine.waits;
        let rests = Vec::from_iter(sort.patterns().filter_map(|pattern| pattern.rest_of(route::INTERNAL_PREFIX)));
        if rests.is_empty() {
            let replies = single::if_unlocked(waits, &[command], proto).await?;
            return Ok(replies.and_then(|mut replies| replies.pop()));
        }
        if sort.destination().is_some() {
            let replies = single::if_unlocked(waits, &[checked_store(&command, &rests)], proto).await?;
            // After any other reply nothing is stored, and the longer way reports an error in the words of SORT.
            return Ok(replies.and_then(|mut replies| replies.pop()).filter(|reply| integer(reply).is_some()));
        }
        // A script would get the members of a set in another order. So the elements come with the reply, which weft may then drop.
        let listing = self.routed(sort.source_requests().swap_remove(0), command.place.db)?;
        let replies = single::if_unlocked(waits, &[listing, command], proto).await?;
        let Some([elements, reply]) = replies.as_deref() else { return Ok(None) };
        room::afford(room::of_elements(std::slice::from_ref(elements))).await?;
        let Ok(Value::Array(elements)) = Value::parse(elements) else { return Ok(None) };
        let may_be_internal = |element: &Bytes| rests.iter().any(|rest| element.starts_with(rest) || rest.starts_with(element));
        let is_safe = !elements.iter().filter_map(Value::text).any(may_be_internal);
        Ok(is_safe.then(|| reply.clone()))
    }

    async fn sort_reading(&self, sort: &Sort, mut reads: Reads, wanted: &mut Lookups, proto: Proto) -> Round<Bytes> {
        let together = reads.commands.windows(2).all(|pair| pair[0].place == pair[1].place);
        let replies = match together {
            true => single::batch(&self.engine.waits, &reads.commands, Proto::Resp2).await?,
            false => self.engine.snapshots.read(std::mem::take(&mut reads.commands), Proto::Resp2).await?,
        };
        give_way_after(replies.len()).await;
        let values = self.arranged(sort, &reads, &replies, wanted)?;
        give_way_after(values.len()).await;
        Ok(array(&values, proto))
    }

    async fn sort_storing(&self, sort: &Sort, reads: Reads, wanted: &mut Lookups, destination: &Bytes, db: u32) -> Round<Bytes> {
        let commands = &reads.commands;
        let read = commands.iter().flat_map(|command| command.keys.iter().map(move |key| (command, key)));
        let read = read.map(|(command, key)| (command.place, command.request.arg_bytes(key.index as usize), false));
        let place = Place::of(&self.shards.upstreams.map(), db, destination).ok_or_else(unowned)?;
        let hold = Hold::of_keys(&self.engine.waits, read.chain([(place, destination.clone(), true)])).await?;
        let arranged = async { self.arranged(sort, &reads, &hold.read(commands).await?.ok_or(Setback::Again)?, wanted) }.await;
        let values = match arranged {
            Ok(values) => values,
            Err(setback) => {
                // The next round would meet these locks.
                hold.release().await;
                return Err(setback);
            }
        };
        match hold.exec(self.stored(&values, destination, db)?, None, Proto::Resp2).await? {
            None | Some(Executed::WatchBroken) => Err(Setback::Again),
            Some(Executed::Replies(replies)) => match replies.iter().find(|reply| integer(reply).is_none()) {
                None => Ok(Bytes::from(format!(":{}\r\n", values.len()))),
                // These commands follow each other on one key, so none of them fails alone.
                Some(error) => Err(ExecError::Refused(error.clone()).into()),
            },
        }
    }

    /// The commands that store `values` as a list under `destination`.
    pub(super) fn stored(&self, values: &[Option<Bytes>], destination: &Bytes, db: u32) -> Result<Vec<Routed>, ExecError> {
        let mut requests = vec![Request::new(&[b"DEL", &destination[..]])];
        for some in values.chunks(PUSHED_AT_ONCE) {
            let values = some.iter().map(|value| value.as_deref().unwrap_or_default());
            requests.push(Request::new(&[&b"RPUSH"[..], destination].into_iter().chain(values).collect::<Vec<_>>()));
        }
        requests.into_iter().map(|request| self.routed(request, db)).collect()
    }

    /// The reads of a round that needs all of `wanted`.
    pub(super) fn reads(&self, sort: &Sort, wanted: &Lookups, db: u32) -> Result<Reads, ExecError> {
        let (hidden, lookups): (Vec<_>, Vec<_>) = wanted.iter().cloned().partition(|lookup| route::is_internal(&lookup.key));
        let requests = sort.source_requests().into_iter().chain(lookups.iter().map(Lookup::request));
        let commands = requests.map(|request| self.routed(request, db)).collect::<Result<Vec<_>, _>>()?;
        self.within_bytes(commands.iter().map(|command| command.request.bytes().len()))?;
        Ok(Reads { commands, lookups, hidden })
    }

    /// The answer. If that needs further lookups, they join `wanted`. An error that is the answer is [`ExecError::Refused`].
    pub(super) fn arranged(&self, sort: &Sort, reads: &Reads, replies: &[Bytes], wanted: &mut Lookups) -> Round<Vec<Option<Bytes>>> {
        self.within_bytes(replies.iter().map(Bytes::len))?;
        let (about_source, values) = replies.split_at(replies.len().saturating_sub(reads.lookups.len()));
        let elements: usize = about_source.iter().map(|reply| room::length(reply)).sum();
        let element_bytes: usize = about_source.iter().map(Bytes::len).sum();
        let names: usize = sort.patterns().map(|pattern| elements * (room::LOOKUP_BYTES + pattern.key_bytes()) + element_bytes).sum();
        let rows = elements * (sort.columns() - 1) * size_of::<Option<Bytes>>();
        let found = room::of_lookups(&reads.lookups) + room::COPIES * values.iter().map(Bytes::len).sum::<usize>();
        if !reply_room::can_afford(found.max(names) + rows + room::of_elements(about_source)) {
            return Err(Setback::NoRoom);
        }
        let source = sort.source(about_source).map_err(ExecError::Refused)?;
        let mut known: Known = reads.hidden.iter().map(|lookup| (lookup.clone(), None)).collect();
        for (lookup, reply) in reads.lookups.iter().zip(values) {
            known.insert(lookup.clone(), value(reply)?);
        }
        match sort.arrange(source, &known) {
            Arranged::Done(values) => {
                // The reply may have an element or a value many times.
                let bytes: usize = values.iter().flatten().map(Bytes::len).sum();
                reply_room::can_afford(room::COPIES * bytes).ok_or(Setback::NoRoom)?;
                Ok(values)
            }
            Arranged::Wanting(lookups) => {
                wanted.extend(lookups);
                Err(Setback::More)
            }
            Arranged::NotNumbers => Err(ExecError::Refused(Bytes::from(format!("-{}\r\n", error_reply::SCORES))).into()),
        }
    }

    /// Routes `request`, whose keys are all in one place.
    fn routed(&self, request: Request, db: u32) -> Result<Routed, ExecError> {
        let Ok(spec) = command::lookup(&request) else { return Err(ExecError::Unreachable) };
        match route::route(&self.shards.upstreams.map(), db, spec, &request) {
            Ok(Routing::One(routed)) => Ok(routed),
            Err(RouteError::Unowned) => Err(unowned()),
            Ok(Routing::Several(_)) | Err(RouteError::Keys(_) | RouteError::Internal) => Err(ExecError::Unreachable),
        }
    }
}

/// `command`, a SORT with STORE, inside a script that first compares its elements with `rests`.
fn checked_store(command: &Routed, rests: &[&[u8]]) -> Routed {
    let count = rests.len().to_string();
    let mut words: Vec<&[u8]> = vec![b"EVAL", include_bytes!("sort/checked_store.lua"), b"0", count.as_bytes()];
    words.extend(rests);
    let shift = words.len() as u32;
    words.extend(command.request.args_from(0));
    let keys = command.keys.iter().map(|key| KeyRef { index: key.index + shift, ..*key }).collect();
    Routed::new(command.spec, Request::new(&words), command.place, keys)
}

fn unowned() -> ExecError {
    ExecError::Rejected(error_reply::CLUSTERDOWN_SLOT.to_owned())
}

/// The value that a lookup found.
fn value(reply: &Bytes) -> Result<Option<Bytes>, ExecError> {
    match Value::parse(reply) {
        Ok(Value::Bulk(value)) => Ok(Some(value)),
        Ok(Value::Null) => Ok(None),
        Ok(Value::Error(error)) if ServerError::of_text(&error) == ServerError::WrongType => Ok(None),
        Ok(Value::Error(_)) => Err(ExecError::Refused(reply.clone())),
        _ => Err(ExecError::Unreachable),
    }
}

pub(super) fn array(values: &[Option<Bytes>], proto: Proto) -> Bytes {
    let mut out = Vec::new();
    let mut reply = ReplyWriter::new(&mut out, proto);
    reply.array(values.len());
    for value in values {
        match value {
            Some(value) => reply.bulk(value),
            None => reply.null(),
        }
    }
    out.into()
}

/// Up to the round with this index, the time-out does not count. A sort without interference needs three: source, weights, values.
const ROUNDS_OWED: u32 = 2;

/// Few enough for one command of a script.
const PUSHED_AT_ONCE: usize = 4096;
