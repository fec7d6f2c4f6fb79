//! SUBSCRIBE, PUBLISH and the like.
//!
//! **Subscriptions.** A worker has one connection to each shard for all subscriptions of its clients ([`hub`]). A client's subscription is
//! an entry there. weft confirms it to the client after the shard has confirmed it. So the client gets everything that any proxy publishes
//! after the confirmation. Unsubscribing is confirmed the same way. Clients need not wait for it: [`pending_subscribes`] keeps later commands of
//! their host behind a SUBSCRIBE. If the shard refuses one of its names, the client gets that error and none of the subscriptions.
//!
//! **Counts.** The confirmation also waits until the shard counts the client, or no longer does. So PUBSUB is exact ([`questions`]).
//! A client that a PUBLISH has counted gets that message before the reply to its UNSUBSCRIBE, RESET or QUIT.
//!
//! **Order.** All messages are published at one shard and arrive in one order, whatever their channels. Shard channels (SPUBLISH) are
//! spread over the shards, and each has an order of its own. Messages go between a client's replies, never into one. A client that does not
//! read them is disconnected when more than `client_output_bytes_max` wait for it.
//!
//! **PUBLISH** is sent after the client's earlier writes, unless the order is `none`.
//! So a subscriber that learns of a change finds it. In a transaction
//! it is sent after the transaction has run, and not at all if that fails. Its reply is the number of receivers, as far as weft can know
//! it; see [`publish`].

mod counted;
pub(crate) mod hub;
pub(crate) mod pending_subscribes;
pub(crate) mod publish;
mod questions;
pub(crate) mod subscriptions;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::command::CommandSpec;
use weft_redis::resp::Proto;
use weft_routing::plan::Pending;
use weft_settings::config::Config;
use weft_shards::upstream::{Topic, TopicKind, Upstreams};
use weft_txn::{Engine, ExecError};

use self::hub::Hub;
use self::hub::subscriber_counts::SubscriberCounts;
use self::pending_subscribes::{Host, PendingSubscribes, Subscribing};
use self::publish::Unshared;
use crate::clients::Budget;

/// Publish/subscribe for the clients of one worker. Each client's own part is its [`Subscriptions`](subscriptions::Subscriptions).
pub(crate) struct PubSub {
    hub: Rc<Hub>,
    engine: Rc<Engine>,
    upstreams: Rc<Upstreams>,
    /// The shards at which PUBLISH need not ask for the subscribers of other processes.
    unshared: Unshared,
    pending_subscribes: Arc<PendingSubscribes>,
}

impl PubSub {
    /// All workers share `subscriber_counts` and `pending_subscribes`.
    pub(crate) fn new(
        engine: Rc<Engine>,
        subscriber_counts: Arc<SubscriberCounts>,
        pending_subscribes: Arc<PendingSubscribes>,
        budget: &Arc<Budget>,
        config: &Config,
    ) -> Rc<Self> {
        let upstreams = Rc::clone(&engine.shards.upstreams);
        let hub = Hub::new(Rc::clone(&upstreams), engine.shards.topology.clone(), subscriber_counts, budget, config);
        Rc::new(Self { hub, engine, upstreams, unshared: Unshared::default(), pending_subscribes })
    }

    /// Moves the subscriptions to their shards under the current topology.
    pub(crate) fn follow_topology(&self) {
        self.hub.follow_topology();
    }

    /// Runs PUBLISH, SPUBLISH or PUBSUB, and returns the reply.
    pub(crate) async fn run(&self, Pending { spec, request }: Pending, proto: Proto) -> Result<Bytes, ExecError> {
        match spec.name {
            "publish" | "spublish" => self.publish(&[request], proto).await.remove(0),
            "pubsub|channels" => self.channels(TopicKind::Channel, &request, proto).await,
            "pubsub|shardchannels" => self.channels(TopicKind::Shard, &request, proto).await,
            "pubsub|numsub" => self.subscribers(TopicKind::Channel, &request, proto).await,
            "pubsub|shardnumsub" => self.subscribers(TopicKind::Shard, &request, proto).await,
            "pubsub|numpat" => self.patterns(&request, proto).await,
            _ => self.engine.shards.any_shard(&request, proto).await,
        }
    }

    /// If `pending` changes subscriptions, makes later commands from `host` wait until the result is dropped. An UNSUBSCRIBE counts too,
    /// because the client may have sent a SUBSCRIBE after it, which weft has not read yet.
    pub(crate) fn begin_subscribing(&self, Pending { spec, request }: &Pending, host: Host) -> Option<Subscribing> {
        if !is_confirmed(spec) || request.argc() > 1 + AWAITED_TOPICS_MAX {
            return None;
        }
        let kind = kind_of(spec);
        let mut topics = (1..request.argc()).map(|index| Topic { kind, name: request.arg_bytes(index) });
        if !topics.all(|topic| self.hub.is_answered(&topic)) {
            return None;
        }
        Some(self.pending_subscribes.begin(host))
    }

    /// Whether a client of this process subscribes to keyspace notifications.
    pub(crate) fn has_notification_subscribers(&self) -> bool {
        self.hub.census().has_notification_subscribers()
    }

    /// Whether commands from `host` have to wait for a SUBSCRIBE.
    pub(crate) fn is_subscribing(&self, host: Host) -> bool {
        self.pending_subscribes.end(host, u64::MAX).is_some()
    }

    /// Returns when the SUBSCRIBEs that `host` has sent so far have taken effect.
    pub(crate) fn wait_for_subscribes(&self, host: Host) -> impl Future<Output = ()> + use<> {
        let pending = Arc::clone(&self.pending_subscribes);
        async move { pending.over(host).await }
    }
}

/// Whether a RESP2 client with subscriptions may send the command. It reads messages, and could not tell other replies from them.
pub(crate) fn is_for_listeners(spec: &CommandSpec) -> bool {
    is_confirmed(spec) || ends_all(spec) || spec.name == "ping"
}

/// Whether the command is answered by messages.
pub(crate) fn is_confirmed(spec: &CommandSpec) -> bool {
    matches!(spec.name, "subscribe" | "psubscribe" | "ssubscribe" | "unsubscribe" | "punsubscribe" | "sunsubscribe")
}

/// Whether the command ends all subscriptions.
pub(crate) fn ends_all(spec: &CommandSpec) -> bool {
    matches!(spec.name, "quit" | "reset")
}

/// What the names after a command that [is confirmed](is_confirmed) are.
fn kind_of(spec: &CommandSpec) -> TopicKind {
    match spec.name {
        "psubscribe" | "punsubscribe" => TopicKind::Pattern,
        "ssubscribe" | "sunsubscribe" => TopicKind::Shard,
        _ => TopicKind::Channel,
    }
}

/// No command waits for a SUBSCRIBE of more channels. A server reads such a request in parts, so later commands overtake it there too.
const AWAITED_TOPICS_MAX: usize = 4096;
