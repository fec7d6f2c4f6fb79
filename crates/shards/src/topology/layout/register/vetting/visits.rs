//! What the shards show at one moment, and what that means for a server that lacks the layout. It reads, and writes nothing anywhere.
//!
//! The first row that fits decides:
//!
//! | if | that server |
//! |---|---|
//! | the layout has its shard at another address, where a server has the layout | is refused |
//! | nobody knows of a layout, and a shard is silent | serves for the time being if it is a cache or has keys, and otherwise waits |
//! | it is a cache in place of one, or an operator has declared its shard lost | serves |
//! | another shard has the layout, and another has keys | is refused |
//! | all shards answer | serves |
//! | otherwise | waits for the silent shards |
//!
//! If this process has not met the shard's former server, that counts as a cache unless another shard with the layout is none.

use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;
use weft_redis::resp::Info;

use crate::topology::facts::{Disagreement, ServerFacts};
use crate::topology::inquiry::{AskError, patience};
use crate::topology::layout::register::Register;
use crate::topology::layout::{Head, KEY, Layout, Location, Member};
use crate::topology::standalone::lookup::connect_shard;

/// What a server without the layout may do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It may serve, and get the layout.
    Ready,
    /// It may serve until a shard shows a layout.
    Provisional,
    /// Nothing yet.
    Unknown,
    /// Nothing, until an operator acts.
    Refused(Disagreement),
}

/// What one shard's server has shown.
#[derive(Clone)]
pub(super) struct Visit {
    pub(super) shard: String,
    pub(super) connection: MultiplexedConnection,
    pub(super) run: String,
    /// How many keys it has, including weft's own.
    pub(super) size: i64,
    /// Whether any of them is a client's.
    pub(super) has_keys: bool,
    is_cache: bool,
    /// Whether the last server of its shard that had the layout was a cache, if this process has met one.
    was_cache: Option<bool>,
    /// Its layout; empty if it has none.
    stored: Vec<u8>,
    /// If it has none: the address at which another server has the layout of its shard.
    rival: Option<String>,
}

/// The visits to the members of a layout. Those are missing that are silent, or belong to a layout of another origin.
pub(super) struct Visits<'a> {
    layout: &'a Layout,
    all: Vec<Visit>,
}

impl<'a> Visits<'a> {
    /// Visits all members of `layout`. `server` is that of `shard`.
    pub(super) async fn of(register: &Register, layout: &'a Layout, shard: &str, server: &MultiplexedConnection) -> Self {
        let limit = patience(&register.upstream);
        let visits = layout.members.iter().map(|member| {
            let known = (member.name == shard).then(|| server.clone());
            timeout(limit, Visit::of(register, &member.name, known))
        });
        let mut all = Vec::from_iter(join_all(visits).await.into_iter().flatten().flatten());
        all.retain(|visit| visit.stored.is_empty() || Head::parse(&visit.stored).is_some_and(|head| head.origin == layout.origin));
        // The first epoch of this process has the addresses of its own file.
        if let Some(stored) = all.iter().filter_map(|visit| Layout::parse(&visit.stored)).max_by_key(|stored| stored.epoch) {
            for visit in all.iter_mut().filter(|visit| visit.stored.is_empty()) {
                let Some(member) = layout.member(&visit.shard) else { continue };
                visit.rival = timeout(limit, rival(register, &stored, member)).await.ok().flatten();
            }
        }
        Self { layout, all }
    }

    /// The servers that lack the layout.
    pub(super) fn without_layout(&self) -> impl Iterator<Item = (&Member, &Visit)> {
        self.all.iter().filter(|visit| visit.stored.is_empty()).filter_map(|visit| Some((self.layout.member(&visit.shard)?, visit)))
    }

    /// Judges one of them, whose shard perhaps `is_declared` lost. The process `is_confirmed` if it knows that there is a layout.
    pub(super) fn judge(&self, visit: &Visit, is_declared: bool, is_confirmed: bool) -> Outcome {
        let newest_epoch = self.all.iter().filter_map(|other| Head::parse(&other.stored)).map(|head| head.epoch).max();
        if newest_epoch > Some(self.layout.epoch) {
            // The control plane is about to learn that layout.
            return Outcome::Unknown;
        }
        if let Some(address) = &visit.rival {
            return Outcome::Refused(Disagreement::of_rival(&visit.shard, address));
        }
        let is_first = newest_epoch.is_none() && !is_confirmed;
        let have_all_answered = self.all.len() == self.layout.members.len();
        if is_first && !have_all_answered {
            // New shards look the same as those that have lost their data while the silent one has kept its own.
            let may_serve = self.is_lasting_cache(visit) || visit.has_keys;
            return if may_serve { Outcome::Provisional } else { Outcome::Unknown };
        }
        if self.is_lasting_cache(visit) || is_declared {
            return Outcome::Ready;
        }
        if newest_epoch.is_some() && self.all.iter().any(|other| other.shard != visit.shard && other.has_keys) {
            let lost = self.without_layout().filter(|(_, other)| !self.is_lasting_cache(other));
            let lost = Vec::from_iter(lost.map(|(_, other)| other.shard.as_str()));
            return Outcome::Refused(Disagreement::of_loss(&visit.shard, &lost.join(" ")));
        }
        if have_all_answered { Outcome::Ready } else { Outcome::Unknown }
    }

    /// Whether the server of `visit` is a cache, and its shard was one before.
    fn is_lasting_cache(&self, visit: &Visit) -> bool {
        let are_all_caches = self.all.iter().all(|other| other.is_cache || other.stored.is_empty());
        visit.is_cache && visit.was_cache.unwrap_or(are_all_caches)
    }
}

impl Visit {
    async fn of(register: &Register, shard: &str, known: Option<MultiplexedConnection>) -> Result<Self, AskError> {
        let mut connection = match known {
            Some(connection) => connection,
            None => register.connect(shard).await?,
        };
        let info: String = redis::cmd("INFO").arg(&["server", "memory", "keyspace"]).query_async(&mut connection).await?;
        let facts = ServerFacts::from_info(&info).ok_or(AskError::NotRedis)?;
        let size: i64 = Info::new(&info).databases().map(|(_, count)| count).sum();
        let stored = read_layout(&mut connection).await?;
        let may_have_keys = size > i64::from(!stored.is_empty());
        // A server that does not tell is assumed to have some.
        let has_keys = may_have_keys && register.has_client_keys(&mut connection).await.unwrap_or(true);
        let is_cache = facts.may_evict_records();
        let was_cache = register.vetting().caches.get(shard).copied();
        Ok(Self { shard: shard.to_owned(), connection, run: facts.run_id, size, has_keys, is_cache, was_cache, stored, rival: None })
    }
}

/// The address of `member` in the `stored` layout, if the file has another one, and the server there still is that member.
async fn rival(register: &Register, stored: &Layout, member: &Member) -> Option<String> {
    let recorded = stored.members.iter().find(|recorded| recorded.id == member.id)?;
    if recorded.location().is(&Location::of(&register.shard(member))) {
        return None;
    }
    let (mut server, _) = connect_shard(&register.upstream, &recorded.location().shard(&member.name, &register.file)).await.ok()?;
    let head = Head::parse(&read_layout(&mut server).await.ok()?)?;
    (head.origin == stored.origin && head.member == member.id).then(|| recorded.address.to_string())
}

async fn read_layout(server: &mut MultiplexedConnection) -> Result<Vec<u8>, AskError> {
    Ok(redis::cmd("GETRANGE").arg(KEY).arg(0).arg(-1).query_async(server).await?)
}

impl Disagreement {
    /// `lost` names all shards in that state, because they can only be declared together.
    fn of_loss(shard: &str, lost: &str) -> Self {
        let problem = "its server lacks the layout that the other shards have, so it has lost its data or is the wrong server".to_owned();
        let remedy = format!(
            "check its address, or start it with its data. To go on without that data, run `weft declare-lost {lost} --apply` with this \
             configuration"
        );
        Self { shard: shard.into(), problem, remedy }
    }

    fn of_rival(shard: &str, address: &str) -> Self {
        let problem = format!("its server lacks the layout, and the server at {address} has it as this shard");
        let remedy = format!(
            "correct the address. To move the keys, use `weft reshard`. To go on without them, stop that server and run \
             `weft declare-lost {shard} --apply` with this configuration"
        );
        Self { shard: shard.into(), problem, remedy }
    }
}
