//! Finds out whether a proxy of version 0.6.0 serves the same shards, by the names of their connections.

use std::cell::Cell;
use std::time::{Duration, Instant};

use weft_redis::resp::{Proto, Request, is_error};
use weft_shards::topology::ProxyId;
use weft_txn::{ExecError, Shards};

/// A worker's latest answer, and its time.
#[derive(Default)]
pub(crate) struct OlderProxies(Cell<Option<(bool, Instant)>>);

impl OlderProxies {
    /// Whether a shard has a connection of such a proxy, or refuses to list its connections.
    pub(super) async fn may_exist(&self, shards: &Shards) -> Result<bool, ExecError> {
        if let Some((answer, time)) = self.0.get()
            && time.elapsed() < ANSWER_AGE_MAX
        {
            return Ok(answer);
        }
        let lists = shards.every_shard(&Request::new(&["CLIENT", "LIST"]), 0, Proto::Resp2).await?;
        let answer = lists.iter().any(|list| is_error(list) || has_older_proxy(list));
        self.0.set(Some((answer, Instant::now())));
        Ok(answer)
    }
}

fn has_older_proxy(list: &[u8]) -> bool {
    let list = String::from_utf8_lossy(list);
    let names = list.split(' ').filter_map(|field| field.strip_prefix("name="));
    names.filter_map(ProxyId::of_connection).any(ProxyId::is_before_0_7)
}

/// CLIENT LIST takes long at a shard with many connections.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);
