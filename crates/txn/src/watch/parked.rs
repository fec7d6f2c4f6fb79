//! A *lot* is one connection that watches the keys of many [parked](super::parking) watches.
//!
//! A server tells of changes in two ways, at the same writes. Neither is enough by itself:
//!
//! | | tells | does not tell |
//! |---|---|---|
//! | WATCH, read by CLIENT INFO | whether any of the keys has changed | which one |
//! | CLIENT TRACKING | the names of changed keys | their database; after a flush, anything |
//!
//! A lot uses both. A watch is unchanged if either says so. Otherwise it has changed, unless a flush or another database may be the cause:
//! then it is in doubt, and EXEC fails. To keep that rare, no watch is parked at a server that has keys in another database.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use tokio::sync::Mutex;
use weft_redis::client_list::clients;
use weft_redis::resp::{Proto, Request, Value, is_error};
use weft_routing::slot_map::ShardId;
use weft_shards::upstream::{Leased, Node};

use super::{Fate, Keys, Watching, each};

/// The lots of a worker. Each ends with its last watch.
#[derive(Default)]
pub(crate) struct Lots(RefCell<Vec<Weak<Lot>>>);

/// The result of an attempt to park a watch that is not broken.
pub(super) enum Parking {
    Done(Parked),
    /// The watch keeps its connection.
    Refused(Watching),
}

/// A watch without a connection.
pub(super) struct Parked {
    pub(super) shard: ShardId,
    pub(super) db: u32,
    pub(super) proto: Proto,
    pub(super) keys: Keys,
    lot: Rc<Lot>,
    /// How many invalidations the lot had heard before this watch came.
    since: u64,
    /// The replies to EXISTS of its keys then.
    existed: Vec<Bytes>,
}

struct Lot {
    node: Rc<Node>,
    db: u32,
    /// How many more keys it takes. A server cannot stop watching a single key, so this never grows.
    room: Cell<usize>,
    conn: Mutex<Conn>,
}

struct Conn {
    leased: Leased,
    /// The number of invalidations so far, and the number of the last one for each key, and for all keys.
    heard: u64,
    changed: HashMap<Bytes, u64>,
    flushed: u64,
}

impl Lots {
    /// Moves the keys of `watching` to a lot, or makes its connection a new lot.
    pub(super) async fn park(&self, mut watching: Watching) -> Result<Parking, Fate> {
        let count = watching.keys.iter().map(|(_, names)| names.len()).sum();
        if count > KEYS_MAX / 2 || !is_fit(&mut watching).await {
            return Ok(Parking::Refused(watching));
        }
        let looks = Vec::from_iter(each(b"EXISTS", &watching.keys));
        let Ok(existed) = watching.call(&looks).await else { return Ok(Parking::Refused(watching)) };
        let existed = Vec::from_iter(existed.iter().map(|reply| Bytes::copy_from_slice(reply)));
        let (shard, db, proto, keys) = (watching.shard, watching.db, watching.proto, watching.keys.clone());
        let (lot, since, fate) = match self.with_room(watching.leased.node(), db, count) {
            Some(lot) => {
                let Some(since) = lot.add(&keys).await else {
                    lot.room.set(0);
                    return Ok(Parking::Refused(watching));
                };
                (lot, since, watching.ask().await)
            }
            None => {
                let lot = Lot::new(watching, KEYS_MAX - count);
                self.0.borrow_mut().push(Rc::downgrade(&lot));
                let fate = lot.begin(&keys).await;
                (lot, 0, fate.unwrap_or(Fate::Lost))
            }
        };
        if fate == Fate::Unchanged { Ok(Parking::Done(Parked { shard, db, proto, keys, lot, since, existed })) } else { Err(fate) }
    }

    /// A lot for database `db` of `node`, in which this has reserved room for `count` keys.
    fn with_room(&self, node: &Rc<Node>, db: u32, count: usize) -> Option<Rc<Lot>> {
        let mut lots = self.0.borrow_mut();
        lots.retain(|lot| lot.strong_count() > 0);
        let lot =
            lots.iter().filter_map(Weak::upgrade).find(|lot| Rc::ptr_eq(&lot.node, node) && lot.db == db && lot.room.get() >= count)?;
        lot.room.set(lot.room.get() - count);
        Some(lot)
    }
}

impl Parked {
    /// What has happened to the keys until now; `None` if that is in doubt. `node` is where they are watched from now on.
    pub(super) async fn fate(&self, node: &Rc<Node>) -> Option<Fate> {
        let mut conn = self.lot.conn.lock().await;
        // EXISTS deletes keys that have expired, and is redirected if their slot has moved.
        let replies = conn.call(each(b"EXISTS", &self.keys).chain([client_info(), keyspace()])).await;
        let Some([exist @ .., client, keyspace]) = replies.as_deref().filter(|_| Rc::ptr_eq(node, &self.lot.node)) else {
            return Some(Fate::Lost);
        };
        let is_named = self.keys.iter().flat_map(|(_, names)| names).any(|key| conn.changed.get(key).is_some_and(|at| *at > self.since));
        match () {
            () if is_dirty(client) == Some(false) => Some(Fate::Unchanged),
            () if is_named && has_only(self.db, keyspace) || exist != self.existed => Some(Fate::Changed),
            () if is_named || conn.flushed > self.since => None,
            () => Some(Fate::Unchanged),
        }
    }
}

impl Lot {
    fn new(Watching { mut leased, db, .. }: Watching, room: usize) -> Rc<Self> {
        leased.poison();
        leased.take_pushes();
        let node = Rc::clone(leased.node());
        Rc::new(Self { node, db, room: Cell::new(room), conn: Mutex::new(Conn { leased, heard: 0, changed: HashMap::new(), flushed: 0 }) })
    }

    /// Tracks `keys`, which the connection watches already, and returns what has happened to them until then.
    async fn begin(&self, keys: &Keys) -> Option<Fate> {
        let requests = tracking().into_iter().chain(each(b"EXISTS", keys)).chain([client_info()]);
        let replies = self.conn.try_lock().ok()?.call(requests).await?;
        Some(if is_dirty(replies.last()?)? { Fate::Changed } else { Fate::Unchanged })
    }

    /// Tracks and watches `keys`. Returns how many invalidations came before.
    async fn add(&self, keys: &Keys) -> Option<u64> {
        let mut conn = self.conn.lock().await;
        // The first call collects earlier invalidations, also those that EXISTS causes for expired keys. They come behind its reply.
        conn.call(each(b"EXISTS", keys).chain(tracking())).await?;
        let since = conn.heard;
        conn.call(each(b"EXISTS", keys).chain(each(b"WATCH", keys))).await.map(|_| since)
    }
}

impl Conn {
    /// The replies to `requests`, unless one is an error. All invalidations from before the last request are noted.
    async fn call(&mut self, requests: impl Iterator<Item = Request>) -> Option<Vec<Bytes>> {
        let replies = self.leased.call(&requests.collect::<Vec<_>>()).await.ok()?;
        for push in self.leased.take_pushes() {
            self.heard += 1;
            match &Value::parse(&push) {
                Ok(Value::Push(parts)) if let Some(Value::Array(keys)) = parts.get(1) => {
                    self.changed.extend(keys.iter().filter_map(Value::text).map(|key| (key.clone(), self.heard)));
                }
                _ => self.flushed = self.heard,
            }
        }
        replies.iter().all(|reply| !is_error(reply)).then_some(replies)
    }
}

/// Whether the server of `watching` allows what a lot needs, and has keys in no other database.
async fn is_fit(watching: &mut Watching) -> bool {
    let replies = watching.call(&[Request::new(&["CLIENT", "TRACKING", "OFF"]), client_info(), keyspace()]).await;
    matches!(replies.as_deref(), Ok([_, client, keyspace]) if is_dirty(client).is_some() && has_only(watching.db, keyspace))
}

/// Whether no database but `db` has keys, by the reply to [`keyspace`]. A static shard always has its layout in database 0.
fn has_only(db: u32, reply: &[u8]) -> bool {
    let own = format!("db{db}:");
    let is_other = |line: &[u8]| line.starts_with(b"db") && !line.starts_with(own.as_bytes()) && !line.starts_with(b"db0:keys=1,");
    !reply.split(|byte| *byte == b'\n').any(is_other)
}

fn tracking() -> [Request; 2] {
    [Request::new(&["HELLO", "3"]), Request::new(&["CLIENT", "TRACKING", "ON"])]
}

fn client_info() -> Request {
    Request::new(&["CLIENT", "INFO"])
}

/// Whether a watched key has changed, by the reply to [`client_info`]. Unlike EXEC, asking this way does not end the watch.
fn is_dirty(reply: &[u8]) -> Option<bool> {
    clients(&String::from_utf8_lossy(reply)).find_map(|client| client.get("flags")).map(|flags| flags.contains('d'))
}

fn keyspace() -> Request {
    Request::new(&["INFO", "keyspace"])
}

/// A server compares each key of a WATCH with all that the connection watches already.
const KEYS_MAX: usize = 256;
