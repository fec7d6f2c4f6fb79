//! SUBSCRIBE, PUBLISH and the like.
//!
//! **Subscriptions.** A worker has one connection to each shard for all subscriptions of its clients ([`hub`](super::hub)). A client's subscription is
//! an entry there. weft confirms it to the client after the shard has confirmed it. So the client gets everything that any proxy publishes
//! after the confirmation. Unsubscribing is confirmed the same way. Clients need not wait for it: [`precedence`] keeps later commands of
//! their host behind a SUBSCRIBE. If the shard refuses one of its names, the client gets that error and none of the subscriptions.
//!
//! **Counts.** The confirmation also waits until the shard counts the client, or no longer does. So PUBSUB is exact ([`questions`]).
//!
//! **Order.** All messages are published at one shard and arrive in one order, whatever their channels. Shard channels (SPUBLISH) are
//! spread over the shards, and each has an order of its own. Messages go between a client's replies, never into one. A client that does not
//! read them is disconnected when more than `client_output_bytes_max` wait for it.
//!
//! **PUBLISH** is sent after everything that the client wrote before it. So a subscriber that learns of a change finds it. In a transaction
//! it is sent after the transaction has run, and not at all if that fails. Its reply is the number of receivers, as far as weft can know
//! it; see [`publish`](super::publish).

mod precedence;
mod questions;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::dispatch::Step;
use super::hub::{Hub, Listener};
use super::order::Class;
use super::publish::topic_of;
use super::window::{RequestClass, Shape, Window};
use super::{Pending, Session};
use crate::clients::budget::{Budget, Kept};
use crate::clients::state;
use crate::command::CommandSpec;
use crate::resp::{Proto, ReplyWriter, Request, error_reply};
use crate::session::weight::LISTENER_BYTES;
use crate::upstream::{ReplySink, Topic, TopicKind, give_way, needs_own_conn};

/// One client's subscriptions. Dropping this ends them.
pub(super) struct Subscriptions {
    hub: Rc<Hub>,
    listener: Rc<Listener>,
    topics: BTreeSet<Topic>,
    /// How many there are of each kind.
    count: state::Subscriptions,
    /// The memory for `topics`.
    kept: Kept,
}

impl Subscriptions {
    /// No subscriptions yet, for the client behind `window`.
    pub(super) fn new(hub: Rc<Hub>, window: Rc<Window>, budget: &Arc<Budget>) -> Self {
        Self {
            hub,
            listener: Rc::new(Listener { window, proto: Cell::new(Proto::Resp2), listens: Cell::new(false) }),
            topics: BTreeSet::new(),
            count: state::Subscriptions::default(),
            kept: Kept::new(budget),
        }
    }

    /// The client, for code that sends it messages.
    pub(super) fn listener(&self) -> &Rc<Listener> {
        &self.listener
    }

    /// Notes that the client reads `proto` from now on.
    pub(super) fn set_proto(&self, proto: Proto) {
        self.listener.proto.set(proto);
    }

    /// Ends all subscriptions.
    pub(super) fn clear(&mut self) {
        std::mem::take(&mut self.topics).iter().for_each(|topic| self.hub.leave(topic, &self.listener));
        self.count = state::Subscriptions::default();
        self.listener.listens.set(false);
        self.kept.set(0);
    }

    /// Reserves the memory for subscribing to the `new` topics. Returns how much that is, or `None` if there is no room.
    async fn reserve(&self, new: &[&Topic]) -> Option<usize> {
        let mut price = 0;
        for topic in new {
            price += weight(topic) + self.hub.price(topic);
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
                let price = self.hub.join(topic, &self.listener);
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
            self.hub.leave(topic, &self.listener);
            self.kept.set(self.kept.bytes() - weight(topic));
            *self.count.of(topic.kind) -= 1;
        }
        self.listener.listens.set(!self.topics.is_empty());
        self.count
    }

    /// The names of all channels and patterns, and whether each is a pattern.
    pub(super) fn names(&self) -> impl Iterator<Item = (&[u8], bool)> {
        self.topics.iter().map(|topic| (&topic.name[..], topic.kind == TopicKind::Pattern))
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

/// Whether a RESP2 client with subscriptions may send the command. It reads messages, and could not tell other replies from them.
pub(super) fn is_for_listeners(spec: &CommandSpec) -> bool {
    is_confirmed(spec) || matches!(spec.name, "ping" | "quit" | "reset")
}

/// Whether the command is answered by messages.
pub(super) fn is_confirmed(spec: &CommandSpec) -> bool {
    matches!(spec.name, "subscribe" | "psubscribe" | "ssubscribe" | "unsubscribe" | "punsubscribe" | "sunsubscribe")
}

/// What the names after a command that [is confirmed](is_confirmed) are.
fn kind_of(spec: &CommandSpec) -> TopicKind {
    match spec.name {
        "psubscribe" | "punsubscribe" => TopicKind::Pattern,
        "ssubscribe" | "sunsubscribe" => TopicKind::Shard,
        _ => TopicKind::Channel,
    }
}

impl Session {
    /// Sends or runs a publish/subscribe command.
    pub(super) fn pubsub(&mut self, pending: Pending) -> Step {
        match pending.spec.name {
            "publish" | "spublish" => self.publish(pending),
            _ => {
                self.go_ahead(&pending);
                Step::Alone(pending)
            }
        }
    }

    /// Runs a publish/subscribe command with nothing in flight.
    pub(super) async fn pubsub_alone(&mut self, Pending { spec, request }: Pending) {
        let context = Rc::clone(&self.context);
        let proto = self.client.proto();
        let result = match spec.name {
            "subscribe" | "psubscribe" | "ssubscribe" => return self.subscribe(kind_of(spec), &request).await,
            "unsubscribe" | "punsubscribe" | "sunsubscribe" => return self.unsubscribe(kind_of(spec), &request).await,
            "publish" | "spublish" => context.publish(&[request], proto).await.remove(0),
            "pubsub|channels" => context.channels(TopicKind::Channel, &request, proto).await,
            "pubsub|shardchannels" => context.channels(TopicKind::Shard, &request, proto).await,
            "pubsub|numsub" => context.subscribers(TopicKind::Channel, &request, proto).await,
            "pubsub|shardnumsub" => context.subscribers(TopicKind::Shard, &request, proto).await,
            "pubsub|numpat" => context.patterns(&request, proto).await,
            _ => context.engine.shards.any_shard(&request, proto).await,
        };
        self.deliver(result);
    }

    fn publish(&mut self, pending: Pending) -> Step {
        if !self.may_pass(Class::MESSAGE) {
            return self.submit_barred(pending, Class::MESSAGE);
        }
        let (context, request, topic) = (&self.context, &pending.request, topic_of(&pending.request));
        let Some(place) = context.place_of(&topic) else { return self.refuse(error_reply::CLUSTERDOWN_SLOT) };
        if needs_own_conn([request]) || context.hub.census().is_awaited(&topic) || !context.unshared.holds_at(place.shard) {
            return self.submit(pending);
        }
        let Some(node) = context.upstreams.primary(place.shard) else { return self.refuse(error_reply::UPSTREAM_UNAVAILABLE) };
        let shape = Shape::Published { excess: context.hub.census().excess_receivers(&topic) };
        let ticket = self.window.push(shape, place, RequestClass::Read, request.clone());
        let sink: Rc<dyn ReplySink> = Rc::<Window>::clone(&self.window);
        node.shared(0, self.client.proto()).send(sink, ticket, 1, |out| out.extend_from_slice(request.bytes()));
        Step::Sent
    }

    async fn subscribe(&mut self, kind: TopicKind, request: &Request) {
        let hub = Rc::clone(&self.context.hub);
        let topics: Vec<Topic> =
            (1..request.argc()).map(|index| Topic { kind, name: Bytes::copy_from_slice(request.arg(index)) }).collect();
        if topics.iter().any(Topic::is_marker) {
            return self.reply(|reply| reply.error(error_reply::MARKER_CHANNEL));
        }
        let subscribing = hub.census().subscribing(&topics);
        // A subscriber that the publisher's shard counts must get the message, however early it arrives. So it goes after the confirmation.
        let messages = self.window.withhold();
        let new: Vec<&Topic> = topics.iter().filter(|topic| !self.subscriptions.topics.contains(topic)).collect();
        let Some(reserved) = self.subscriptions.reserve(&new).await else {
            return self.reply(|reply| reply.error(error_reply::TOO_MUCH_KEPT));
        };
        // The request's weight has included what is kept now.
        self.claim.set(self.claim.bytes().saturating_sub(reserved));
        let counts = self.subscriptions.add(&topics, reserved).await;
        let patience = self.context.config.upstream.reply_timeout;
        let confirmed = async {
            hub.heard(&topics).await?;
            // PUBLISH need not wait for the count.
            drop(subscribing);
            hub.counted(&topics).await
        };
        let outcome = tokio::time::timeout(patience, confirmed).await;
        if outcome != Ok(Ok(())) {
            for topic in new {
                self.subscriptions.remove(topic);
            }
            let text = match outcome {
                Ok(Err(refusal)) => {
                    let _ = tokio::time::timeout(patience, hub.settled(&topics)).await;
                    refusal
                }
                _ => super::rescue::naming(error_reply::UPSTREAM_UNAVAILABLE, &self.context.upstreams.failing()),
            };
            // A RESP3 client understands any message. What it caches may depend on one.
            if self.subscriptions.topics.is_empty() && self.client.proto() == Proto::Resp2 {
                messages.discard();
            }
            return self.reply(|reply| reply.error(&text));
        }
        self.tell_all(kind, SUBSCRIBED, &topics, counts).await;
    }

    async fn unsubscribe(&mut self, kind: TopicKind, request: &Request) {
        let topics: Vec<Topic> = match request.argc() {
            1 => self.subscriptions.of(kind).cloned().collect(),
            argc => (1..argc).map(|index| Topic { kind, name: request.arg_bytes(index) }).collect(),
        };
        let mut counts = Vec::with_capacity(topics.len());
        for topic in &topics {
            counts.push(self.subscriptions.remove(topic));
            give_way().await;
        }
        // A shard that does not answer sends no messages either.
        let hub = Rc::clone(&self.context.hub);
        let _ = tokio::time::timeout(self.context.config.upstream.reply_timeout, hub.settled(&topics)).await;
        if topics.is_empty() {
            self.tell(kind, UNSUBSCRIBED, None, self.subscriptions.count);
        }
        self.tell_all(kind, UNSUBSCRIBED, &topics, counts).await;
    }

    async fn tell_all(&mut self, kind: TopicKind, words: [&str; 3], topics: &[Topic], counts: Vec<state::Subscriptions>) {
        for (topic, count) in topics.iter().zip(counts) {
            self.tell(kind, words, Some(&topic.name), count);
            give_way().await;
        }
    }

    /// Confirms that the client has subscribed to `name`, or unsubscribed, and tells how many subscriptions it has now.
    fn tell(&mut self, kind: TopicKind, words: [&str; 3], name: Option<&[u8]>, count: state::Subscriptions) {
        self.client.profile.subscriptions = count;
        self.client.publish();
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
}

const SUBSCRIBED: [&str; 3] = ["subscribe", "psubscribe", "ssubscribe"];
const UNSUBSCRIBED: [&str; 3] = ["unsubscribe", "punsubscribe", "sunsubscribe"];

fn written(proto: Proto, write: impl FnOnce(&mut ReplyWriter<'_>)) -> Bytes {
    let mut out = Vec::new();
    write(&mut ReplyWriter::new(&mut out, proto));
    out.into()
}
