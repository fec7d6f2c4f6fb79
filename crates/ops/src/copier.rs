//! Copies keys while clients write them, for a reshard, a migration and a backup.
//!
//! It copies all keys once, and then their changes in rounds. So the copy is exact after one more round while no client writes. There are
//! two ways to learn of keys and changes, and the `method` chooses:
//!
//! | | reads | a change costs |
//! |---|---|---|
//! | the `follower` | the replication stream | its own size |
//! | the `tracker` | by SCAN, DUMP and CLIENT TRACKING | the size of its key |
//!
//! An attempt fails when a shard has another server, which may lack copies or changes, and at a SWAPDB.

mod accepted;
mod busy;
mod code;
mod entry;
mod filter;
mod follower;
mod link;
mod method;
mod modules;
mod notifications;
mod pieces;
mod prune;
mod psync;
mod read;
mod replicas;
mod room;
mod scan;
mod server;
mod servers;
mod spool;
mod streams;
mod tracker;
mod trial;
mod write;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use weft_shards::topology::layout::key_text;

pub use self::accepted::Accepted;
pub(crate) use self::busy::busiest;
pub(crate) use self::code::Code;
pub(crate) use self::entry::{Entry, is_refusal_of_dump};
pub(crate) use self::filter::Filter;
use self::follower::Follower;
pub(crate) use self::method::Method;
pub use self::method::Reading;
pub(crate) use self::modules::{Indexes, rule_refusal};
pub(crate) use self::notifications::Notifications;
pub(crate) use self::room::{Full, Room, Tolerance, bytes_to_write};
pub(crate) use self::scan::Scan;
use self::server::Role;
pub(crate) use self::server::{HEARTBEAT, Lagging, OUTAGE_MAX, Server};
pub(crate) use self::servers::{BATCH, Homes, Servers, Wanted, clients_keys};
use self::tracker::Tracker;
pub(crate) use self::trial::Trial;
pub(crate) use self::write::Write;
use crate::job::{Lasting, Progress, say};

/// Where copies go.
pub(crate) trait Sink {
    /// Makes the keys of database `db` what `entries` say.
    async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()>;

    /// Repeats `writes` in their order. Tells of each whether it has done what it did at the source; the keys of the others are put anew.
    async fn apply(&mut self, _db: u32, writes: &[Write]) -> Result<Vec<bool>> {
        Ok(vec![false; writes.len()])
    }

    /// Deletes the keys of a database that have a server as their home. `None` stands for all.
    async fn clear(&mut self, _db: Option<u32>, _home: Option<(usize, &Homes)>) -> Result<()> {
        bail!("a database was flushed")
    }
}

/// One attempt at the keys of some servers.
pub(crate) struct Copier {
    pub(crate) source: Servers,
    feed: Feed,
}

enum Feed {
    Stream(Box<Follower>),
    Scan(Tracker),
}

/// The streams of the servers that are about to become the source.
pub(crate) struct Successor(Box<Follower>);

impl Successor {
    /// `None` if `method` has to do without them.
    pub(crate) async fn new(servers: &mut Servers, method: &Method<'_>) -> Result<Option<Self>> {
        Ok(method.attempt(Follower::from_now(servers, method)).await?.map(|follower| Self(Box::new(follower))))
    }

    /// Notes that `servers` have an exact copy now.
    pub(crate) async fn begin(&mut self, servers: &mut Servers) -> Result<()> {
        self.0.skip(servers).await.map(drop)
    }
}

impl Copier {
    /// Begins to read `source` by `method`. If the sink has earlier copies, `source` must be tracked since it had the keys of all of them.
    pub(crate) async fn new(mut source: Servers, method: &Method<'_>) -> Result<Self> {
        let has_copies = source.all.iter().any(|server| server.role == Role::Guarded);
        if !has_copies {
            source.assume(Role::Followed).await?;
        }
        let feed = match method.attempt(Follower::with_snapshots(&mut source, method)).await? {
            Some(follower) => source.assume(Role::Followed).await.map(|()| Feed::Stream(Box::new(follower)))?,
            None => source.assume(Role::Tracked).await.map(|()| Feed::Scan(Tracker::new(&source, has_copies)))?,
        };
        feed.announce();
        Ok(Self { source, feed })
    }

    /// Copies every key once. Returns their number.
    pub(crate) async fn copy_all(&mut self, sink: &mut impl Sink, progress: &Progress) -> Result<u64> {
        match &mut self.feed {
            Feed::Stream(follower) => follower.copy_all(&mut self.source, sink, progress).await,
            Feed::Scan(tracker) => tracker.copy_listed((&[], None), &mut self.source, sink, progress).await,
        }
    }

    /// Copies changes while nobody waits for them. Returns whether those were all, and for how long it has had the source read keys.
    pub(crate) async fn follow(&mut self, sink: &mut impl Sink) -> Result<(bool, Duration)> {
        self.source.effort = Default::default();
        let is_all = match &mut self.feed {
            Feed::Stream(follower) => follower.round(&mut self.source, sink).await.map(|_| true)?,
            Feed::Scan(tracker) => tracker.follow(&mut self.source, sink).await?,
        };
        Ok((is_all, self.source.effort.time))
    }

    /// Copies the changes that no round finds.
    pub(crate) async fn search(&mut self, sink: &mut impl Sink) -> Result<()> {
        match &mut self.feed {
            Feed::Stream(_) => Ok(()),
            Feed::Scan(tracker) => tracker.search(&mut self.source, sink).await,
        }
    }

    /// Copies changes, as long as that makes them fewer. Returns why clients should not be held for the rest, if that takes over `hold`.
    pub(crate) async fn catch_up(&mut self, sink: &mut impl Sink, hold: Duration) -> Result<Option<Lasting>> {
        self.search(sink).await?;
        let (mut fewest, mut setbacks) = (usize::MAX, 0);
        loop {
            self.source.effort = Default::default();
            let start = Instant::now();
            let (count, took, burden) = (self.round(sink).await?, start.elapsed(), self.burden());
            if (BATCH..fewest).contains(&count) {
                fewest = count;
                continue;
            }
            if took < hold || count < BATCH && burden.is_empty() {
                return Ok(None);
            }
            setbacks += 1;
            if setbacks == SETBACKS_MAX {
                let rate = format!(". Clients make about {:.0} changes a second", count as f64 / took.as_secs_f64());
                let cause = if burden.is_empty() { rate } else { burden };
                return Ok(Some(Lasting(format!(
                    "the last changes would hold clients for {} ms; raise --hold-ms{cause}",
                    took.as_millis()
                ))));
            }
        }
    }

    /// Copies all that has changed before this call. Returns false if something is left to [`catch_up`](Self::catch_up).
    pub(crate) async fn finish(&mut self, sink: &mut impl Sink) -> Result<bool> {
        self.round(sink).await?;
        Ok(match &mut self.feed {
            // Reading a key may make it expire, which is one more write.
            Feed::Stream(follower) => follower.is_whole() || follower.round(&mut self.source, sink).await.map(|_| follower.is_whole())?,
            Feed::Scan(tracker) => tracker.is_whole(&self.source),
        })
    }

    /// Whether nothing has changed since [`finish`](Self::finish).
    pub(crate) async fn is_exact(&mut self, sink: &mut impl Sink) -> Result<bool> {
        match &mut self.feed {
            Feed::Stream(follower) => Ok(follower.round(&mut self.source, sink).await? == 0),
            Feed::Scan(tracker) => tracker.is_exact(&mut self.source).await,
        }
    }

    /// Has the next round copy `keys` again, in every database that has had keys.
    pub(crate) fn copy_again(&mut self, keys: HashSet<Bytes>) {
        match &mut self.feed {
            Feed::Stream(follower) => self.source.databases.iter().for_each(|db| follower.doubt(*db, &keys)),
            Feed::Scan(_) => self.source.changed.extend(keys),
        }
    }

    /// What to add to a complaint that the last round took too long: the large key that clients keep changing, if there is one.
    pub(crate) fn burden(&self) -> String {
        let (bytes, db, key) = &self.source.effort.largest;
        if *bytes < BURDEN_BYTES {
            return String::new();
        }
        format!(". Clients keep changing {}, whose {bytes} bytes are copied each time", key_text(*db, key))
    }

    /// Goes on from `other`, which has an exact copy and is tracked. It gets the former source in return, tracked since the last round.
    pub(crate) async fn reverse(&mut self, other: &mut Servers, successor: Option<Successor>) -> Result<()> {
        std::mem::swap(&mut self.source, other);
        self.source.databases.extend(&other.databases);
        other.assume(Role::Guarded).await?;
        if let Feed::Stream(follower) = &mut self.feed {
            let untracked = follower.skip(other).await?;
            other.changed.extend(untracked);
        }
        let role = if successor.is_some() { Role::Followed } else { Role::Tracked };
        self.feed = match (successor, &mut self.feed) {
            (Some(Successor(follower)), _) => Feed::Stream(follower),
            (None, Feed::Scan(before)) => Feed::Scan(Tracker::taking_over(&self.source, Some(before))),
            (None, Feed::Stream(_)) => Feed::Scan(Tracker::taking_over(&self.source, None)),
        };
        self.feed.announce();
        self.source.assume(role).await
    }

    /// [Saves](Server::save) `target`, and goes on listening meanwhile.
    pub(crate) async fn save(&mut self, target: &mut Server) -> Result<()> {
        target.save(async || self.source.listen().await).await
    }

    async fn round(&mut self, sink: &mut impl Sink) -> Result<usize> {
        match &mut self.feed {
            Feed::Stream(follower) => follower.round(&mut self.source, sink).await,
            Feed::Scan(tracker) => tracker.round(&mut self.source, sink, false).await,
        }
    }
}

impl Feed {
    fn announce(&self) {
        say(match self {
            Self::Stream(_) => "reading the replication stream",
            Self::Scan(_) => "reading by SCAN and DUMP",
        });
    }
}

/// More changed keys than this are not left for later, so that their names take a bounded memory.
pub(crate) const CHANGES_MAX: usize = 100_000;

/// A DUMP of this size takes a server about ten milliseconds.
pub(crate) const BURDEN_BYTES: usize = 256 * 1024;

/// So many rounds that are too long, and no smaller than an earlier one, show that the copy does not converge.
const SETBACKS_MAX: u32 = 3;
