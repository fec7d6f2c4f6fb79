//! Tells all wefts which client owns a long transaction, without a cost for the short ones.
//!
//! A weft with [long transactions](LongRequests::lock_owners) opens one more connection to a few of their shards, and puts a **notice** into
//! that connection's name. Any weft reads it there by CLIENT LIST.
//!
//! - Nothing is stored. The notice ends with its weft, and stays while that is frozen. An older weft posts none, and ignores those of others.
//! - Clients of weft can neither read nor forge one: weft answers CLIENT itself, and scripts may not call it.
//! - A user of the shard itself can read it, if it may run CLIENT LIST. So it has [no values](crate::clients::call).

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_redis::client_list::clients;
use weft_routing::slot_map::ShardId;
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{AskError, ProxyId, introduce, set_name};
use weft_txn::{Shards, TxnId};

use super::OperatorCommands;
use crate::clients::LongRequests;
use crate::clients::long_requests::{LONG_TRANSACTION, LongRequest, unix_ms};

/// The requests with long transactions, by the ID of their proxy.
pub(super) type Notices = HashMap<u64, Vec<LongRequest>>;

/// Keeps the notice of this process at the shards.
pub(crate) struct NoticePoster {
    proxy: ProxyId,
    name: watch::Sender<String>,
    /// The task of each connection. It ends when it is dropped here.
    connections: HashMap<NodeAddr, JoinSet<()>>,
}

impl NoticePoster {
    pub(crate) fn new(proxy: ProxyId) -> Self {
        Self { proxy, name: watch::Sender::default(), connections: HashMap::new() }
    }

    /// Posts what has changed in `requests`. Call it periodically.
    pub(crate) fn update(&mut self, requests: &LongRequests, shards: &Shards) {
        let owners = requests.lock_owners();
        if owners.is_empty() {
            return self.connections.clear();
        }
        let name = encode(self.proxy, &owners);
        if *self.name.borrow() != name {
            self.name.send_replace(name);
        }
        // The shard that a transaction waits for may be the first of its own, so one is not enough.
        let map = shards.upstreams.map();
        let involved = owners.iter().flat_map(|owner| &owner.shards).filter_map(|name| map.shard_named(name));
        let mut wanted = Vec::new();
        for shard in involved.chain(map.ids()).filter(|id| shards.is_well(*id)).filter_map(|id| map.shard(id)) {
            if wanted.len() < SHARDS_MAX && !wanted.contains(&&shard.address) {
                wanted.push(&shard.address);
            }
        }
        // Changing shards with each new transaction would open connections all the time.
        self.connections.retain(|address, _| map.find(address).is_some_and(|id| shards.is_well(id)));
        for address in wanted {
            if self.connections.len() < SHARDS_MAX && !self.connections.contains_key(address) {
                let mut task = JoinSet::new();
                task.spawn_local(keep_posted(shards.upstreams.config().clone(), address.clone(), self.name.subscribe()));
                self.connections.insert(address.clone(), task);
            }
        }
    }
}

impl OperatorCommands {
    /// For each of `tids`, the requests that own it. There are several if they commit as a group, and none if their weft does not tell.
    ///
    /// A transaction that has only just begun has no notice yet, so this waits for one. It asks the shard `first` before the others.
    pub(super) async fn requests_of(&self, tids: &[TxnId], first: Option<ShardId>) -> Vec<Vec<LongRequest>> {
        let Some(newest_ms) = tids.iter().map(|tid| tid.start_ms).max() else { return Vec::new() };
        let age = Duration::from_millis(unix_ms().saturating_sub(newest_ms));
        sleep((LONG_TRANSACTION.duration() + POSTING_TIME).saturating_sub(age)).await;

        let mut notices = self.own_notice();
        let has_all = |notices: &Notices| tids.iter().all(|tid| notices.contains_key(&tid.proxy));
        self.read_notices(first.as_slice(), &mut notices, has_all).await;
        self.read_notices(&self.well_shards_except(first.as_slice()), &mut notices, has_all).await;
        tids.iter().map(|tid| owning_requests(&notices, *tid)).collect()
    }

    /// The notices of all wefts, as far as other shards than the `missing` ones have them.
    pub(super) async fn all_notices(&self, missing: &[ShardId]) -> Notices {
        let mut notices = self.own_notice();
        self.read_notices(&self.well_shards_except(missing), &mut notices, |_| false).await;
        notices
    }

    fn own_notice(&self) -> Notices {
        Notices::from([(self.proxy.0, self.long_requests.lock_owners())])
    }

    fn well_shards_except(&self, excepted: &[ShardId]) -> Vec<ShardId> {
        let shards = &self.engine.shards;
        shards.upstreams.map().ids().filter(|id| !excepted.contains(id) && shards.is_well(*id)).collect()
    }

    /// Adds those at `shards` to `notices`, until these are enough.
    async fn read_notices(&self, shards: &[ShardId], notices: &mut Notices, is_enough: impl Fn(&Notices) -> bool) {
        let mut lists = FuturesUnordered::from_iter(shards.iter().map(|shard| self.engine.recovery.operator.client_list(*shard)));
        let reading = async {
            while !is_enough(notices)
                && let Some(list) = lists.next().await
            {
                for (proxy, requests) in list.iter().flat_map(|list| clients(list)).filter_map(|client| decode(client.field("name"))) {
                    notices.entry(proxy).or_insert(requests);
                }
            }
        };
        // A shard that has just stalled must not hold up the answer.
        let _ = timeout(LONG_TRANSACTION.duration() + READING_TIME, reading).await;
    }
}

/// The requests in `notices` that own `tid`.
pub(super) fn owning_requests(notices: &Notices, tid: TxnId) -> Vec<LongRequest> {
    notices.get(&tid.proxy).into_iter().flatten().filter(|request| request.owns(tid)).cloned().collect()
}

/// Keeps a connection to `address` that has the latest `name`. It never returns.
async fn keep_posted(upstream: UpstreamConfig, address: NodeAddr, mut name: watch::Receiver<String>) {
    loop {
        let Err(error) = post(&upstream, &address, &mut name).await;
        tracing::debug!(%address, %error, "cannot tell other wefts which clients own long transactions");
        sleep(RETRY_PAUSE).await;
    }
}

async fn post(upstream: &UpstreamConfig, address: &NodeAddr, name: &mut watch::Receiver<String>) -> Result<!, AskError> {
    let (mut server, _) = introduce(upstream, address).await?;
    loop {
        let latest = name.borrow_and_update().clone();
        set_name(&mut server, &latest).await?;
        // Sending it again finds out a connection that is lost.
        let _ = timeout(RETRY_PAUSE, name.changed()).await;
    }
}

/// The name of a connection with the notice of `proxy`. It has as many of `requests` as fit.
fn encode(proxy: ProxyId, requests: &[LongRequest]) -> String {
    let mut name = format!("{PREFIX}{proxy}");
    for json in requests.iter().filter_map(|request| serde_json::to_vec(request).ok()) {
        let part = URL_SAFE_NO_PAD.encode(json);
        if name.len() + part.len() < NAME_BYTES_MAX {
            name.push(':');
            name.push_str(&part);
        }
    }
    name
}

/// The proxy and the requests in the `name` of a connection, if that is a notice.
fn decode(name: &str) -> Option<(u64, Vec<LongRequest>)> {
    let mut parts = name.strip_prefix(PREFIX).filter(|_| name.len() <= NAME_BYTES_MAX)?.split(':');
    let proxy = u64::from_str_radix(parts.next()?, 16).ok()?;
    let requests = parts.filter_map(|part| serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok());
    Some((proxy, requests.collect()))
}

/// No version takes such a name for that of a proxy, or of a client that bypasses weft. Another form of notice needs another number.
const PREFIX: &str = "weft-notice1:";

/// Room for about thirty usual requests.
const NAME_BYTES_MAX: usize = 16 * 1024;

/// At how many shards a weft keeps its notice.
const SHARDS_MAX: usize = 2;

/// Three ticks of the workers, and a new connection.
const POSTING_TIME: Duration = Duration::from_millis(400);

const READING_TIME: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::call::Caller;

    #[test]
    fn a_notice_is_a_name_of_limited_length_that_no_proxy_has() {
        let request = LongRequest {
            caller: Caller { id: 1, addr: "[::1]:2".to_owned(), name: "a b\n".to_owned(), user: "default".to_owned() },
            db: 0,
            begun_ms: 3,
            ended_ms: None,
            calls: Vec::new(),
            shards: Vec::new(),
            worker: 0,
            sequences: vec![4],
        };
        let proxy = ProxyId::random();
        let name = encode(proxy, &vec![request.clone(); 1000]);
        assert!(name.len() <= NAME_BYTES_MAX && name.bytes().all(|byte| byte.is_ascii_graphic()));
        assert_eq!(ProxyId::of_connection(&name), None);
        let decoded = decode(&name);
        assert!(decoded.is_some_and(|(id, requests)| id == proxy.0 && !requests.is_empty() && requests.iter().all(|one| *one == request)));
        let damaged = encode(proxy, std::slice::from_ref(&request)) + ":!:e30";
        assert_eq!(decode(&damaged), Some((proxy.0, vec![request])));
    }
}
