//! DBSIZE, KEYS, RANDOMKEY and SCAN: all keys of all shards, except weft's own.
//!
//! **KEYS and SCAN** remove weft's keys from what the shards answer. So a page of SCAN may be shorter than COUNT, or empty, which also
//! happens with Redis. SCAN keeps Redis's promise: it returns every key that exists from the start of the scan to its end. Each shard keeps
//! that promise, and the scan visits every shard. A page that ends a shard with fewer than COUNT keys goes on at the next one, because
//! clients expect a large COUNT to bring all keys of a small database.
//!
//! **DBSIZE and INFO** subtract weft's own keys. Each shard counts these in the same step, by the lock sets and record indexes of its
//! participants ([`Keyspace::keyspaces`](weft_txn::Keyspace::keyspaces)). The result may include a few of weft's keys in three cases:
//!
//! - copies, while `weft reshard` moves the keys of a large database;
//! - while a slot moves key by key;
//! - while a weft version without record indexes serves the same shards.
//!
//! **All of these commands** see every transaction that any weft has acknowledged. They wait for the transactions that are prepared when
//! they begin ([`Keyspace::settle`](weft_txn::Keyspace::settle)). They also find a key that has expired under the lock of a
//! transaction which brings it back ([`Keyspace::list`](weft_txn::Keyspace::list)).
//!
//! **RANDOMKEY** picks a shard by its size, then a key there. It repeats that while the key is one of weft's own.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::command::Survey;
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements, error_reply};
use weft_routing::route;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_scripts::room;
use weft_txn::{Engine, ExecError, Listing};

use super::cursor::{Cursor, Format};
use super::error;
use crate::window::written;

/// Runs the commands about all keys for one client.
pub(super) struct KeyspaceCommands<'a> {
    pub(super) engine: &'a Engine,
    pub(super) db: u32,
    pub(super) proto: Proto,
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
        let sizes = self.sizes().await?;
        Ok(written(self.proto, |writer| writer.integer(sizes.iter().sum())))
    }

    /// How many keys each shard has.
    async fn sizes(&self) -> Result<Vec<i64>, ExecError> {
        self.engine.keyspace.sizes(self.db).await
    }

    async fn names(&self, request: &Request) -> Result<Bytes, ExecError> {
        let map = self.engine.shards.upstreams.map();
        let listings = try_join_all(map.ids().map(|shard| self.listing_at(shard, request))).await?;
        let replies = Vec::from_iter(listings.iter().map(|listing| listing.reply.clone()));
        if let Some(error) = replies.iter().find(|reply| route::is_error(reply)) {
            return Ok(error.clone());
        }
        room::afford(room::of_elements(&replies)).await?;
        let mut names: Vec<Bytes> = map.ids().zip(&replies).flat_map(|(shard, reply)| users_own(&map, shard, reply)).collect();
        names.extend(listings.iter().flat_map(|listing| self.missed_frames(listing)));
        Ok(self.write_names(Vec::new(), &names))
    }

    async fn listing_at(&self, shard: ShardId, request: &Request) -> Result<Listing, ExecError> {
        self.engine.keyspace.list(shard, request, self.db, self.proto).await
    }

    fn missed_frames(&self, listing: &Listing) -> impl Iterator<Item = Bytes> {
        listing.missed.iter().map(|key| written(self.proto, |writer| writer.bulk(key)))
    }

    async fn random_key(&self) -> Result<Bytes, ExecError> {
        let (engine, db, proto) = (&self.engine, self.db, self.proto);
        let request = Request::new(if engine.shards.abilities().keep_to_one_slot() { &["RANDOMKEY"] } else { &["EVAL", RANDOM, "0"][..] });
        for _ in 0..RANDOM_ATTEMPTS_MAX {
            let sizes = self.sizes().await?;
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
        let map = self.engine.shards.upstreams.map();
        let format = Format::of(&map);
        let cursor = format.decode(given);
        if cursor.is_none() && matches!(format, Format::Cluster { .. }) {
            // The weft that made the cursor may have a newer map. A client that alternates between the two begins again until they agree.
            self.engine.shards.topology.request_refresh();
        }
        let cursor = cursor.unwrap_or_default();
        let shards = format.shards(&map);
        if cursor.shard >= shards.len() {
            return Ok(self.page(0, &[]));
        }
        let mut next = cursor;
        let mut pages = Vec::new();
        let mut names = HashMap::new();
        let mut found = 0;
        loop {
            let shard = shards[next.shard];
            if let Some(visited) = map.shard(shard) {
                self.engine.shards.counts.add_shard_requests(&visited.name, 1);
            }
            let (position, page) = match self.scan_at(shard, next.position, request).await {
                Ok(found) => found,
                // The client gets the keys of the earlier shards, and this error with its next call.
                Err(_) if next != cursor => break,
                Err(ExecError::Refused(reply)) => return Ok(reply),
                Err(error) => return Err(error),
            };
            pages.push(page.reply.clone());
            room::afford(room::of_elements(&pages)).await?;
            let mut of_shard = Vec::from_iter(users_own(&map, shard, &page.reply));
            of_shard.extend(self.missed_frames(&page));
            found += of_shard.len();
            names.insert(shard, of_shard);
            next = next.advance(position, shards.len());
            if position != 0 || next == Cursor::default() || found >= count(request) {
                break;
            }
        }
        // A page that covers several shards lists them in the same order as KEYS.
        let names: Vec<Bytes> = map.ids().filter_map(|shard| names.remove(&shard)).flatten().collect();
        match format.encode(next) {
            Some(next) => Ok(self.page(next, &names)),
            None => error(error_reply::CURSOR_TOO_WIDE),
        }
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
    fn page(&self, next: u64, names: &[Bytes]) -> Bytes {
        let mut out = Vec::new();
        let mut writer = ReplyWriter::new(&mut out, self.proto);
        writer.array(2);
        writer.bulk(next.to_string().as_bytes());
        self.write_names(out, names)
    }

    fn write_names(&self, mut out: Vec<u8>, names: &[Bytes]) -> Bytes {
        ReplyWriter::new(&mut out, self.proto).array(names.len());
        out.reserve_exact(names.iter().map(Bytes::len).sum());
        names.iter().for_each(|name| out.extend_from_slice(name));
        out.into()
    }
}

/// The COUNT of a SCAN that a server has accepted.
fn count(request: &Request) -> usize {
    let at = (3..request.argc()).step_by(2).rfind(|at| request.arg(at - 1).eq_ignore_ascii_case(b"COUNT"));
    at.and_then(|at| std::str::from_utf8(request.arg(at)).ok()?.parse().ok()).unwrap_or(10)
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
