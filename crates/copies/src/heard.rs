//! Finds out whether a client may get the keyspace notifications of a commit.

use std::collections::BTreeSet;

use futures::future::join_all;
use weft_redis::resp::{Proto, Request};
use weft_routing::slot_map::ShardId;
use weft_shards::upstream::read_node;
use weft_txn::Shards;

use crate::command::CrossShardCommand;

/// The shards that may send keyspace notifications to a client.
#[derive(Default)]
pub(crate) struct Heard {
    pub shards: Vec<ShardId>,
    /// There are some, although the last probe has found notifications switched off.
    pub is_news: bool,
}

impl Heard {
    /// Asks the shards at which `commands` may write. A client may switch notifications on at any time, so no answer is kept.
    pub(crate) async fn ask(shards: &Shards, commands: &[CrossShardCommand]) -> Self {
        let may_notify = shards.abilities().may_notify;
        let written = BTreeSet::from_iter(commands.iter().flat_map(CrossShardCommand::written).map(|(place, _)| place.shard));
        let asked = written.into_iter().map(async |shard| (!is_silent(shards, shard, may_notify).await).then_some(shard));
        let heard = Vec::from_iter(join_all(asked).await.into_iter().flatten());
        Self { is_news: !may_notify && !heard.is_empty(), shards: heard }
    }
}

/// Whether `shard` says that it notifies no client. If shards `may_notify`, they may also refuse CONFIG, so the subscribers decide.
async fn is_silent(shards: &Shards, shard: ShardId, may_notify: bool) -> bool {
    let Some(node) = shards.upstreams.primary(shard) else { return false };
    if may_notify {
        let requests = [Request::new(&["PUBSUB", "NUMPAT"]), Request::new(&["PUBSUB", "CHANNELS", "__*"])];
        let replies = read_node(&node, 0, Proto::Resp2, &requests).await;
        return replies.is_ok_and(|replies| replies == [":0\r\n", "*0\r\n"]);
    }
    let replies = read_node(&node, 0, Proto::Resp2, &[Request::new(&["CONFIG", "GET", "notify-keyspace-events"])]).await;
    replies.is_ok_and(|replies| replies.iter().all(|reply| reply.ends_with(b"$0\r\n\r\n")))
}
