//! The channels and patterns of one client, and the confirmations of their changes.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::resp::{Proto, ReplyWriter, Request, error_reply};
use weft_routing::plan::Pending;
use weft_shards::upstream::{Topic, TopicKind, give_way};

use super::hub::Listener;
use super::{PubSub, kind_of};
use crate::clients::budget::{Budget, Claim, Kept};
use crate::clients::{ClientState, state};
use crate::weight::LISTENER_BYTES;
use crate::window::Window;

/// One client's subscriptions. Dropping this ends them.
pub(crate) struct Subscriptions {
    pubsub: Rc<PubSub>,
    listener: Rc<Listener>,
    topics: BTreeSet<Topic>,
    /// How many there are of each kind.
    count: state::Subscriptions,
    /// The memory for `topics`.
    kept: Kept,
}

impl Subscriptions {
    /// No subscriptions yet, for `client`, which is behind `window`.
    pub(crate) fn new(pubsub: &Rc<PubSub>, client: &ClientState, window: Rc<Window>, budget: &Arc<Budget>) -> Self {
        Self {
            pubsub: Rc::clone(pubsub),
            listener: Rc::new(Listener {
                client: Arc::clone(client.shared()),
                window,
                proto: Cell::new(client.proto()),
                listens: Cell::new(false),
            }),
            topics: BTreeSet::new(),
            count: state::Subscriptions::default(),
            kept: Kept::new(budget),
        }
    }

    /// The client, for code that sends it messages.
    pub(crate) fn listener(&self) -> &Rc<Listener> {
        &self.listener
    }

    /// Notes that the client reads `proto` from now on.
    pub(crate) fn set_proto(&self, proto: Proto) {
        self.listener.proto.set(proto);
    }

    /// Returns when the client has all messages for which a PUBLISH has counted it. It then has to [`clear`](Self::clear).
    pub(crate) async fn see_off_all(&self) {
        let topics: Vec<Topic> = self.topics.iter().cloned().collect();
        self.pubsub.hub.see_off(&topics, &self.listener, self.pubsub.upstreams.config().reply_timeout).await;
    }

    /// Ends all subscriptions.
    pub(crate) fn clear(&mut self) {
        std::mem::take(&mut self.topics).iter().for_each(|topic| self.pubsub.hub.leave(topic, &self.listener));
        self.count = state::Subscriptions::default();
        self.listener.listens.set(false);
        self.kept.set(0);
    }

    /// Reserves the memory for subscribing to the `new` topics. Returns how much that is, or `None` if there is no room.
    async fn reserve(&self, new: &[&Topic]) -> Option<usize> {
        let mut price = 0;
        for topic in new {
            price += weight(topic) + self.pubsub.hub.price(topic);
            give_way().await;
        }
        self.kept.try_set(self.kept.bytes() + price).then_some(price)
    }

    /// Subscribes to `topics`, for which so many bytes are `reserved`. Returns the numbers of subscriptions after each.
    async fn add(&mut self, topics: &[Topic], reserved: usize) -> Vec<state::Subscriptions> {
        let mut bytes = self.kept.bytes() - reserved;
        let mut counts = Vec::with_capacity(topics.len());
        for topic in topics {
            if self.topics.insert(topic.clone()) {
                // The hub counts its part of what was reserved from now on.
                let price = self.pubsub.hub.join(topic, &self.listener);
                self.kept.set(self.kept.bytes().saturating_sub(price));
                bytes += weight(topic);
                *self.count.of(topic.kind) += 1;
            }
            self.listener.listens.set(true);
            counts.push(self.count);
            give_way().await;
        }
        self.kept.set(bytes);
        counts
    }

    /// Unsubscribes from `topic`. Returns the new numbers of subscriptions.
    fn remove(&mut self, topic: &Topic) -> state::Subscriptions {
        if self.topics.remove(topic) {
            self.pubsub.hub.leave(topic, &self.listener);
            self.kept.set(self.kept.bytes() - weight(topic));
            *self.count.of(topic.kind) -= 1;
        }
        self.listener.listens.set(!self.topics.is_empty());
        self.count
    }

    /// The names of all channels and patterns, and whether each is a pattern.
    pub(crate) fn names(&self) -> impl Iterator<Item = (&[u8], bool)> {
        self.topics.iter().map(|topic| (&topic.name[..], topic.kind == TopicKind::Pattern))
    }

    /// Runs a command that subscribes or unsubscribes, and writes its confirmations. `claim` is the client's share of the memory budget.
    pub(crate) async fn change(&mut self, Pending { spec, request }: &Pending, client: &mut ClientState, claim: &Claim) {
        if spec.name.ends_with("unsubscribe") {
            self.unsubscribe(client, kind_of(spec), request).await;
        } else {
            self.subscribe(client, claim, kind_of(spec), request).await;
        }
    }

    /// Runs SUBSCRIBE or the like for `client`, whose memory is `claim`.
    async fn subscribe(&mut self, client: &mut ClientState, claim: &Claim, kind: TopicKind, request: &Request) {
        let hub = Rc::clone(&self.pubsub.hub);
        let topics: Vec<Topic> =
            (1..request.argc()).map(|index| Topic { kind, name: Bytes::copy_from_slice(request.arg(index)) }).collect();
        if topics.iter().any(Topic::is_marker) {
            return self.reply(|reply| reply.error(error_reply::MARKER_CHANNEL));
        }
        let subscribing = hub.census().subscribing(&topics);
        // A subscriber that the publisher's shard counts must get the message, however early it arrives. So it goes after the confirmation.
        let messages = self.listener.window.withhold();
        let new: Vec<&Topic> = topics.iter().filter(|topic| !self.topics.contains(topic)).collect();
        let Some(reserved) = self.reserve(&new).await else {
            return self.reply(|reply| reply.error(error_reply::TOO_MUCH_KEPT));
        };
        // The request's weight has included what is kept now.
        claim.set(claim.bytes().saturating_sub(reserved));
        let counts = self.add(&topics, reserved).await;
        let patience = self.pubsub.upstreams.config().reply_timeout;
        let confirmed = async {
            hub.heard(&topics).await?;
            // PUBLISH need not wait for the count.
            drop(subscribing);
            hub.counted(&topics).await
        };
        let outcome = tokio::time::timeout(patience, confirmed).await;
        if outcome != Ok(Ok(())) {
            for topic in new {
                self.remove(topic);
            }
            let text = match outcome {
                Ok(Err(refusal)) => {
                    let _ = tokio::time::timeout(patience, hub.settled(&topics)).await;
                    refusal
                }
                _ => crate::errors::naming(error_reply::UPSTREAM_UNAVAILABLE, &self.pubsub.upstreams.failing()),
            };
            // A RESP3 client understands any message. What it caches may depend on one.
            if self.topics.is_empty() && client.proto() == Proto::Resp2 {
                messages.discard();
            }
            return self.reply(|reply| reply.error(&text));
        }
        self.tell_all(client, kind, SUBSCRIBED, &topics, counts).await;
    }

    /// Runs UNSUBSCRIBE or the like for `client`.
    async fn unsubscribe(&mut self, client: &mut ClientState, kind: TopicKind, request: &Request) {
        let topics: Vec<Topic> = match request.argc() {
            1 => self.of(kind).cloned().collect(),
            argc => (1..argc).map(|index| Topic { kind, name: request.arg_bytes(index) }).collect(),
        };
        if topics.iter().any(|topic| self.topics.contains(topic)) {
            self.pubsub.hub.see_off(&topics, &self.listener, self.pubsub.upstreams.config().reply_timeout).await;
        }
        let mut counts = Vec::with_capacity(topics.len());
        for topic in &topics {
            counts.push(self.remove(topic));
            give_way().await;
        }
        if topics.is_empty() {
            self.tell(client, kind, UNSUBSCRIBED, None, self.count);
        }
        self.tell_all(client, kind, UNSUBSCRIBED, &topics, counts).await;
    }

    async fn tell_all(
        &self,
        client: &mut ClientState,
        kind: TopicKind,
        words: [&str; 3],
        topics: &[Topic],
        counts: Vec<state::Subscriptions>,
    ) {
        for (topic, count) in topics.iter().zip(counts) {
            self.tell(client, kind, words, Some(&topic.name), count);
            give_way().await;
        }
    }

    /// Confirms that the client has subscribed to `name`, or unsubscribed, and tells how many subscriptions it has now.
    fn tell(&self, client: &mut ClientState, kind: TopicKind, words: [&str; 3], name: Option<&[u8]>, count: state::Subscriptions) {
        client.profile.subscriptions = count;
        client.publish();
        let (word, left) = match kind {
            TopicKind::Channel => (words[0], count.channels + count.patterns),
            TopicKind::Pattern => (words[1], count.channels + count.patterns),
            TopicKind::Shard => (words[2], count.shard_channels),
        };
        self.reply(|reply| {
            reply.push(3);
            reply.bulk(word.as_bytes());
            match name {
                Some(name) => reply.bulk(name),
                None => reply.null(),
            }
            reply.integer(i64::from(left));
        });
    }

    fn reply(&self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        self.listener.window.reply(|out| write(&mut ReplyWriter::new(out, self.listener.proto.get())));
    }

    fn of(&self, kind: TopicKind) -> impl Iterator<Item = &Topic> {
        self.topics.iter().filter(move |topic| topic.kind == kind)
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        self.clear();
    }
}

/// What a client keeps for its subscription to `topic`.
fn weight(topic: &Topic) -> usize {
    LISTENER_BYTES + topic.name.len()
}

const SUBSCRIBED: [&str; 3] = ["subscribe", "psubscribe", "ssubscribe"];
const UNSUBSCRIBED: [&str; 3] = ["unsubscribe", "punsubscribe", "sunsubscribe"];
