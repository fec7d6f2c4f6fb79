//! Leads an operator from a key to the transactions that lock it, and from a transaction to the host of its proxy.
//!
//! Both only read, and wait for no lock. The locks themselves name their owners, so a hold shows too, which has no record. Nothing stores a
//! proxy's host: a shard's CLIENT LIST has it, for as long as that proxy is connected.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use weft_redis::client_list::clients;
use weft_redis::resp::{Proto, Request, Value, is_error};
use weft_routing::route::Place;
use weft_routing::slot_map::ShardId;
use weft_shards::topology::ProxyId;

use super::Operator;
use super::overview::TxnView;
use crate::one_phase;
use crate::outcome::ExecError;
use crate::protocol::{KeyLock, LockMode, Participant, TxnId, internal_keys, part};
use crate::shards::target::Attempt;

/// A transaction that has a lock on a key, or on its group.
#[derive(Clone, Debug)]
pub struct LockOwner {
    /// The transaction.
    pub tid: TxnId,
    /// The address of its proxy's host, if the shard tells.
    pub host: Option<String>,
    /// How long ago it started, by weft's clock.
    pub age_ms: u64,
    /// What is left of its lease, by the shard's clock.
    pub lease_left_ms: i64,
    /// Its strongest lock.
    pub lock: KeyLock,
}

impl Operator {
    /// The owners of the locks on `key` and its group, exclusive ones first.
    ///
    /// # Errors
    /// The shard at `place` does not answer, or refuses. This does not wait for a shard that is known to be silent.
    pub async fn lock_owners(&self, place: Place, key: &Bytes) -> Result<Vec<LockOwner>, ExecError> {
        let reading = async { Some(self.read_owners(place, key).await) };
        self.inspector.unless_silent(place.shard, reading).await.unwrap_or(Err(ExecError::Unreachable))
    }

    async fn read_owners(&self, place: Place, key: &Bytes) -> Result<Vec<LockOwner>, ExecError> {
        let map = self.shards.upstreams.map();
        let at = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
        let mut names = vec![key.clone()];
        names.extend(map.affinity().group(key).map(Bytes::copy_from_slice));
        let time = self.read_unchecked(&at, &Request::new(&["TIME"])).await?;
        let now_ms = unix_ms(&time).ok_or(ExecError::Unreachable)?;
        let mut owners = Vec::new();
        for mode in [LockMode::Exclusive, LockMode::Shared] {
            for name in &names {
                let lock = KeyLock { key: name.clone(), mode };
                for Lease { tid, deadline_ms } in self.leases(&at, &lock).await? {
                    let age_ms = self.shards.unix_ms().saturating_sub(tid.start_ms);
                    let lease_left_ms = deadline_ms.saturating_sub(now_ms);
                    owners.push(LockOwner { tid, host: None, age_ms, lease_left_ms, lock: lock.clone() });
                }
            }
        }
        let mut listed = HashSet::new();
        owners.retain(|owner| listed.insert(owner.tid));
        if !owners.is_empty() {
            let hosts = self.proxy_hosts(place.shard).await.unwrap_or_default();
            for owner in &mut owners {
                owner.host = hosts.get(&owner.tid.proxy).cloned();
            }
        }
        Ok(owners)
    }

    /// The address of the host whose proxy has begun `transaction`, if a shard of it tells.
    pub async fn coordinator_host(&self, transaction: &TxnView) -> Option<String> {
        let map = self.shards.upstreams.map();
        let answering = transaction.standings.iter().filter(|standing| standing.found.is_some());
        let mut shards: HashSet<ShardId> = answering.filter_map(|standing| Some(part::place(&map, &standing.participant)?.shard)).collect();
        if transaction.standings.is_empty() {
            shards.extend(map.ids().find(|shard| self.shards.is_well(*shard)));
        }
        for shard in shards {
            if let Some(host) = self.proxy_hosts(shard).await.and_then(|mut hosts| hosts.remove(&transaction.tid.proxy)) {
                return Some(host);
            }
        }
        None
    }

    /// The CLIENT LIST of `shard`. `None` if it does not tell, as some services do not.
    pub async fn client_list(&self, shard: ShardId) -> Option<String> {
        let request = Request::new(&["CLIENT", "LIST"]);
        let reply = self.shards.unless_silent(shard, self.shards.one_shard(shard, &request, 0, Proto::Resp2)).await.ok()?;
        Some(String::from_utf8_lossy(Value::parse(&reply).ok()?.text()?).into_owned())
    }

    /// The hosts of the proxies that are connected to `shard`, by their IDs.
    async fn proxy_hosts(&self, shard: ShardId) -> Option<HashMap<u64, String>> {
        let list = self.client_list(shard).await?;
        let hosts = clients(&list).filter_map(|client| {
            let ProxyId(proxy) = ProxyId::of_connection(client.field("name"))?;
            let (host, _port) = client.field("addr").rsplit_once(':')?;
            Some((proxy, host.trim_matches(['[', ']']).to_owned()))
        });
        Some(hosts.collect())
    }

    /// The leases on `lock`: one at most if it is exclusive.
    async fn leases(&self, at: &Participant, lock: &KeyLock) -> Result<Vec<Lease>, ExecError> {
        if lock.is_exclusive() {
            let name = internal_keys::exclusive_lock(at, &lock.key);
            let owner = self.read_unchecked(at, &Request::new(&[&b"GET"[..], &name[..]])).await?;
            let words = text(&owner).and_then(|owner| owner.split_once(' '));
            return Ok(Vec::from_iter(words.and_then(|(tid, deadline)| Lease::parse(tid, deadline))));
        }
        let name = internal_keys::shared_lock(at, &lock.key);
        let owners = self.read_unchecked(at, &Request::new(&[&b"HGETALL"[..], &name[..]])).await?;
        let pairs = owners.pairs().unwrap_or_default();
        Ok(pairs.into_iter().filter_map(|(tid, deadline)| Lease::parse(text(tid)?, text(deadline)?)).collect())
    }

    /// The reply to `request`, which has one key at most: while a slot moves key by key, no node answers for several.
    async fn read_unchecked(&self, at: &Participant, request: &Request) -> Result<Value, ExecError> {
        let mut importer = None;
        for tries in 0..REDIRECTS_MAX {
            let target = self.shards.target(at, importer.take()).ok_or(ExecError::Unreachable)?;
            match one_phase::unguarded(&target, Proto::Resp2, request, false).await {
                Attempt::Done(error) if is_error(&error) => return Err(ExecError::Refused(error)),
                Attempt::Done(reply) => return Value::parse(&reply).map_err(|_| ExecError::Unreachable),
                Attempt::Redirected(redirect) => importer = self.shards.follow(redirect, tries).await,
                Attempt::Failed(error) => return Err(error),
                Attempt::Locked(_) => {}
            }
        }
        Err(ExecError::Unreachable)
    }
}

/// What a lock stores about one owner.
struct Lease {
    tid: TxnId,
    deadline_ms: i64,
}

impl Lease {
    fn parse(tid: &str, deadline: &str) -> Option<Self> {
        Some(Self { tid: tid.parse().ok()?, deadline_ms: deadline.parse().ok()? })
    }
}

/// Reads a reply to TIME.
fn unix_ms(time: &Value) -> Option<i64> {
    let number = |index: usize| text(time.items()?.get(index)?)?.parse::<i64>().ok();
    number(0)?.checked_mul(1000)?.checked_add(number(1)? / 1000)
}

fn text(value: &Value) -> Option<&str> {
    std::str::from_utf8(value.text()?).ok()
}

/// With the pauses between them, these give the topology about a second to catch up.
const REDIRECTS_MAX: u32 = 48;
