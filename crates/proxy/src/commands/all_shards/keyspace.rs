//! DBSIZE, KEYS, RANDOMKEY and SCAN: all keys of all shards, except weft's own.
//!
//! **KEYS and SCAN** remove weft's keys from what the shards answer. So a page of SCAN may be shorter than COUNT, or empty, which also
//! happens with Redis. SCAN keeps Redis's promise: it returns every key that exists from the start of the scan to its end, also while
//! keys move ([`weft_txn::scan`]). A page that ends a shard with fewer than COUNT keys goes on at the next one, because clients expect a large
//! COUNT to bring all keys of a small database. While a cluster moves slots, KEYS and DBSIZE list them one by one.
//!
//! **DBSIZE and INFO** subtract weft's own keys. Each shard counts these in the same step, by the lock sets and record indexes of its
//! participants ([`Keyspace::keyspaces`](weft_txn::Keyspace::keyspaces)). The result may include a few of weft's keys in three cases:
//!
//! - copies, while `weft reshard` moves the keys of a large database;
//! - after a slot has moved key by key;
//! - while a weft version without record indexes serves the same shards.
//!
//! **All of these commands** see every transaction that any weft has acknowledged. They wait for the transactions that are prepared when
//! they begin ([`Keyspace::settle`](weft_txn::Keyspace::settle)). They also find a key that has expired under the lock of a
//! transaction which brings it back ([`Keyspace::list`](weft_txn::Keyspace::list)).
//!
//! **RANDOMKEY** picks a shard by its size, then a key there. It repeats that while the key is one of weft's own.
//!
//! While a shard has no primary, all of these commands fail, and INFO has an empty section. While a cluster's slot moves key by key, DBSIZE
//! is refused above 200,000 keys, and INFO only estimates. In a reshard, the copies count above 20,000 keys on a shard.

use bytes::Bytes;
use futures::future::try_join_all;
use weft_copies::room;
use weft_redis::command::Survey;
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements, error_reply};
use weft_routing::route;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_txn::scan::{Holder, Scan, Step, option};
use weft_txn::{Engine, ExecError, Filter, Listing};

use super::error;
use crate::window::written;

/// Runs the commands about all keys for one client.
pub(super) struct KeyspaceCommands<'a> {
    pub(super) engine: &'a Engine,
    pub(super) db: u32,
    pub(super) proto: Proto,
}

/// What one SCAN has found so far.
#[derive(Default)]
struct Found {
    /// The frames of the names, each after the position of its shard in the map.
    names: Vec<(Option<usize>, Bytes)>,
    /// How many keys count towards COUNT.
    visited: usize,
    /// The memory that they take.
    bytes: usize,
}

impl KeyspaceCommands<'_> {
    /// The reply to a command about all keys.
    pub(super) async fn survey(&self, survey: Survey, request: &Request) -> Result<Bytes, ExecError> {
        // SCAN waits for all shards when it begins. It may miss what is written later.
        if survey == Survey::Names || survey == Survey::Scan && request.arg(1) == b"0" {
            self.engine.keyspace.settle(Some(self.db)).await?;
        }
        match survey {
            Survey::Size => self.db_size().await,
            Survey::Names => self.names(request).await,
            Survey::Random => self.random_key().await,
            Survey::Scan => self.scan(request).await,
        }
    }

    async fn db_size(&self) -> Result<Bytes, ExecError> {
        let size = self.engine.keyspace.size(self.db, false).await?;
        Ok(written(self.proto, |writer| writer.integer(size)))
    }

    async fn names(&self, request: &Request) -> Result<Bytes, ExecError> {
        let keyspace = &self.engine.keyspace;
        if let Some(reply) = keyspace.while_still(|| self.names_by_shard(request)).await? {
            return Ok(reply);
        }
        let filter = Filter { db: self.db, pattern: request.arg(1), kind: b"" };
        let names = keyspace.names_by_slot(filter, async |count| room::afford(2 * count * room::ELEMENT_BYTES).await).await?;
        Ok(self.write_names(Vec::new(), &Vec::from_iter(self.frames(&names))))
    }

    async fn names_by_shard(&self, request: &Request) -> Result<Bytes, ExecError> {
        let map = self.engine.shards.upstreams.map();
        let listings = try_join_all(map.ids().map(|shard| self.listing_at(shard, request))).await?;
        let replies = Vec::from_iter(listings.iter().map(|listing| listing.reply.clone()));
        if let Some(error) = replies.iter().find(|reply| route::is_error(reply)) {
            return Ok(error.clone());
        }
        room::afford(room::of_elements(&replies)).await?;
        let mut names: Vec<Bytes> = map.ids().zip(&replies).flat_map(|(shard, reply)| users_own(&map, shard, reply)).collect();
        names.extend(listings.iter().flat_map(|listing| self.frames(&listing.missed)));
        Ok(self.write_names(Vec::new(), &names))
    }

    async fn listing_at(&self, shard: ShardId, request: &Request) -> Result<Listing, ExecError> {
        self.engine.keyspace.list(shard, request, self.db, self.proto).await
    }

    fn frames(&self, names: &[Bytes]) -> impl Iterator<Item = Bytes> {
        names.iter().map(|key| written(self.proto, |writer| writer.bulk(key)))
    }

    async fn random_key(&self) -> Result<Bytes, ExecError> {
        let (engine, db, proto) = (&self.engine, self.db, self.proto);
        let request = Request::new(if engine.shards.abilities().keep_to_one_slot() { &["RANDOMKEY"] } else { &["EVAL", RANDOM, "0"][..] });
        for _ in 0..RANDOM_ATTEMPTS_MAX {
            let sizes = engine.keyspace.sizes(db).await?;
            let total: i64 = sizes.iter().sum();
            if total <= 0 {
                break;
            }
            let Some(shard) = pick(&sizes, fastrand::i64(0..total)).and_then(|at| self.engine.shards.upstreams.map().ids().nth(at)) else {
                continue;
            };
            let name = engine.shards.one_shard(shard, &request, db, proto).await?;
            let is_hidden = |name: &Bytes| route::is_hidden(&self.engine.shards.upstreams.map(), shard, name);
            if Value::parse(&name).is_ok_and(|name| !matches!(name, Value::Null) && !name.text().is_some_and(is_hidden)) {
                return Ok(name);
            }
        }
        Ok(written(self.proto, |writer| writer.null()))
    }

    async fn scan(&self, request: &Request) -> Result<Bytes, ExecError> {
        let given = str::from_utf8(request.arg(1)).ok().and_then(|text| text.parse::<u64>().ok());
        let Some(given) = given else { return error(error_reply::INVALID_CURSOR) };
        let mut scan = self.engine.keyspace.scan(Holder::Client, Some(given).filter(|cursor| *cursor != 0)).await?;
        let mut found = Found::default();
        let count = option(request, b"COUNT").and_then(|count| str::from_utf8(count).ok()?.parse().ok()).unwrap_or(10);
        loop {
            let cursor = scan.cursor()?;
            match self.take_step(&mut scan, request, count, &mut found).await {
                Ok(true) => {}
                Ok(false) => return Ok(self.page(scan.cursor()?, found)),
                // The client gets the keys of the earlier shards, and this error with its next call.
                Err(_) if !found.names.is_empty() => return Ok(self.page(cursor, found)),
                Err(ExecError::Refused(reply)) => return Ok(reply),
                Err(error) => return Err(error),
            }
        }
    }

    /// Adds the next page of `scan` to `found`. Returns whether the reply is to include a further one.
    async fn take_step(&self, scan: &mut Scan<'_>, request: &Request, count: usize, found: &mut Found) -> Result<bool, ExecError> {
        let map = self.engine.shards.upstreams.map();
        let is_inside_shard = match scan.step() {
            Step::End => return Ok(false),
            Step::Slots => {
                // A server reports what is wrong with the options.
                if let Some(shard) = map.ids().next().filter(|_| request.arg(1) == b"0" && found.visited == 0) {
                    self.scan_at(shard, 0, request).await?;
                }
                let pattern = option(request, b"MATCH").unwrap_or(b"*");
                let filter = Filter { db: self.db, pattern, kind: option(request, b"TYPE").unwrap_or_default() };
                let page = scan.slot_page(filter, count.saturating_sub(found.visited)).await?;
                found.bytes += page.names.iter().map(|name| 2 * name.len() + room::ELEMENT_BYTES).sum::<usize>();
                room::afford(found.bytes).await?;
                found.visited += page.visited;
                found.names.extend(self.frames(&page.names).map(|name| (None, name)));
                false
            }
            Step::Shard(shard, position) => {
                if let Some(visited) = map.shard(shard) {
                    self.engine.shards.counts.add_shard_requests(&visited.name, 1);
                }
                let (next, page) = self.scan_at(shard, position, request).await?;
                if !scan.confirm(shard).await? {
                    *found = Found::default();
                    return Ok(true);
                }
                found.bytes += room::of_elements(std::slice::from_ref(&page.reply));
                room::afford(found.bytes).await?;
                scan.advance(next);
                let names = users_own(&map, shard, &page.reply).chain(self.frames(&page.missed));
                found.names.extend(names.map(|name| (map.position(shard), name)));
                found.visited = found.names.len();
                next != 0
            }
        };
        Ok(!is_inside_shard && found.visited < count)
    }

    /// The next position and the array of names that `shard` answers to the SCAN `request` at `position`.
    async fn scan_at(&self, shard: ShardId, position: u64, request: &Request) -> Result<(u64, Listing), ExecError> {
        let position = position.to_string();
        let mut words: Vec<&[u8]> = vec![b"SCAN", position.as_bytes()];
        words.extend(request.args_from(2));
        let Listing { reply, missed } = self.listing_at(shard, &Request::new(&words)).await?;
        if route::is_error(&reply) {
            return Err(ExecError::Refused(reply));
        }
        let parts = elements(&reply).ok().flatten().unwrap_or_default();
        let [next, names] = &parts[..] else { return Err(ExecError::Unreachable) };
        let next = Value::parse(next).ok().and_then(|next| std::str::from_utf8(next.text()?).ok()?.parse().ok());
        Ok((next.ok_or(ExecError::Unreachable)?, Listing { reply: names.clone(), missed }))
    }

    /// SCAN's reply.
    fn page(&self, next: u64, mut found: Found) -> Bytes {
        // A page that covers several shards lists them in the same order as KEYS.
        found.names.sort_by_key(|(shard, _)| *shard);
        let names = Vec::from_iter(found.names.into_iter().map(|(_, name)| name));
        let mut out = Vec::new();
        let mut writer = ReplyWriter::new(&mut out, self.proto);
        writer.array(2);
        writer.bulk(next.to_string().as_bytes());
        self.write_names(out, &names)
    }

    fn write_names(&self, mut out: Vec<u8>, names: &[Bytes]) -> Bytes {
        ReplyWriter::new(&mut out, self.proto).array(names.len());
        out.reserve_exact(names.iter().map(Bytes::len).sum());
        names.iter().for_each(|name| out.extend_from_slice(name));
        out.into()
    }
}

const RANDOM: &str = "#!lua flags=no-writes\n\
    for _ = 1, 100 do\n\
        local name = redis.call('RANDOMKEY')\n\
        if not name or string.sub(name, 1, 7) ~= '__weft:' then return name end\n\
    end\n\
    return false";

/// How many shards RANDOMKEY picks before it answers that there is no key. That many fail only if the last key has just gone, or if nearly
/// all keys are weft's.
const RANDOM_ATTEMPTS_MAX: usize = 32;

/// The position of the shard that has key `number`, if the keys are numbered shard by shard.
fn pick(sizes: &[i64], mut number: i64) -> Option<usize> {
    for (index, size) in sizes.iter().enumerate() {
        if number < *size {
            return Some(index);
        }
        number -= size;
    }
    None
}

/// The frames of those names in the `reply` of `shard` that clients may see.
fn users_own(map: &SlotMap, shard: ShardId, reply: &Bytes) -> impl Iterator<Item = Bytes> {
    let name = |frame: &Bytes| Some(frame.slice_ref(frame[memchr::memchr(b'\n', frame)? + 1..].strip_suffix(b"\r\n")?));
    let frames = elements(reply).ok().flatten().unwrap_or_default().into_iter();
    frames.filter(move |frame| name(frame).is_some_and(|name| !route::is_hidden(map, shard, &name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_picked_as_often_as_it_has_keys() {
        let shards: Vec<_> = (0..5).map(|number| pick(&[2, 0, 3], number)).collect();
        assert_eq!(shards, [Some(0), Some(0), Some(2), Some(2), Some(2)]);
        assert_eq!(pick(&[2, 0, 3], 5), None);
    }

    #[test]
    fn weft_keeps_its_own_names_to_itself() {
        let reply = Bytes::from_static(b"*4\r\n$1\r\na\r\n$9\r\n__weft:xy\r\n$6\r\n__weft\r\n$10\r\na__weft:xy\r\n");
        let names: Vec<Bytes> =
            users_own(&SlotMap::new(weft_routing::slot_map::Mode::Static, Vec::new()), ShardId::new(0), &reply).collect();
        assert_eq!(names, [&b"$1\r\na\r\n"[..], b"$6\r\n__weft\r\n", b"$10\r\na__weft:xy\r\n"]);
    }
}
