//! Finds out whether a client may get the keyspace notifications of a commit, and refuses one whose notifications would be false.

use std::collections::BTreeSet;

use futures::future::join_all;
use weft_redis::resp::{Proto, Request, Value, error_reply};
use weft_routing::slot_map::ShardId;
use weft_shards::topology::{NOTIFICATIONS, has_write_events};
use weft_shards::upstream::read_node;
use weft_txn::{ExecError, Shards};

use crate::command::CrossShardCommand;
use crate::copy::image::{Item, texts};
use crate::copy::written::{Change, Replay};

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

    /// The keys among `changes` that would get their last value at one of these shards, and so other events than those of their writes.
    pub(crate) fn misled<'a>(&self, changes: &[Change<'a>], replay: &Replay) -> impl Iterator<Item = &'a Item> {
        let by_value = changes.iter().filter(|change| !change.is_replayed() && !replay.keys.contains(&change.item.name()));
        by_value.map(|change| change.item).filter(|item| self.shards.contains(&item.place.shard))
    }

    /// Checks that no client is known to get false events of `changes`.
    ///
    /// A key whose time may end during the commit is exempt, because no command could be repeated with the same result.
    ///
    /// # Errors
    /// [`ExecError::Rejected`] if one would.
    pub(crate) async fn refuse_false_events(&self, shards: &Shards, changes: &[Change<'_>], replay: &Replay) -> Result<(), ExecError> {
        let misled = Vec::from_iter(self.misled(changes, replay).filter(|item| !replay.expiring.contains(&item.name())));
        for shard in BTreeSet::from_iter(misled.iter().map(|item| item.place.shard)) {
            let items = Vec::from_iter(misled.iter().copied().filter(|item| item.place.shard == shard));
            if has_audience(shards, shard, &items).await {
                return Err(ExecError::Rejected(error_reply::FALSE_EVENTS.to_owned()));
            }
        }
        Ok(())
    }
}

/// Whether `shard` says that a client would hear of a write to one of `items`. Patterns count only if it tells that it sends such events.
async fn has_audience(shards: &Shards, shard: ShardId, items: &[&Item]) -> bool {
    let Some(node) = shards.upstreams.primary(shard) else { return false };
    let requests = [
        Request::new(&["CONFIG", "GET", NOTIFICATIONS]),
        Request::new(&["PUBSUB", "NUMPAT"]),
        Request::new(&["PUBSUB", "CHANNELS", "__key*"]),
    ];
    let replies = read_node(&node, 0, Proto::Resp2, &requests).await.unwrap_or_default();
    let values = Vec::from_iter(replies.iter().filter_map(|reply| Value::parse(reply).ok()));
    let [setting, patterns, channels] = &values[..] else { return false };
    match texts(setting).as_deref() {
        Some([_, flags]) if !has_write_events(flags) => return false,
        Some([_, _]) if patterns.integer() > Some(0) => return true,
        _ => {}
    }
    let of_keys = BTreeSet::from_iter(items.iter().map(|item| [format!("__keyspace@{}__:", item.place.db).as_bytes(), &item.key].concat()));
    let is_of_writes = |name: &[u8]| name.starts_with(b"__keyevent@") && !name.ends_with(b":expired") && !name.ends_with(b":evicted");
    texts(channels).unwrap_or_default().iter().any(|name| is_of_writes(name) || of_keys.contains(&name[..]))
}

/// Whether `shard` says that it notifies no client. If shards `may_notify`, they may also refuse CONFIG, so the subscribers decide.
async fn is_silent(shards: &Shards, shard: ShardId, may_notify: bool) -> bool {
    let Some(node) = shards.upstreams.primary(shard) else { return false };
    if may_notify {
        let requests = [Request::new(&["PUBSUB", "NUMPAT"]), Request::new(&["PUBSUB", "CHANNELS", "__*"])];
        let replies = read_node(&node, 0, Proto::Resp2, &requests).await;
        return replies.is_ok_and(|replies| replies == [":0\r\n", "*0\r\n"]);
    }
    let replies = read_node(&node, 0, Proto::Resp2, &[Request::new(&["CONFIG", "GET", NOTIFICATIONS])]).await;
    replies.is_ok_and(|replies| replies.iter().all(|reply| reply.ends_with(b"$0\r\n\r\n")))
}
