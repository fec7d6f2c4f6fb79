//! SUBSCRIBE, PUBLISH and the like.
//!
//! **Subscriptions.** A worker has one connection to each shard for all subscriptions of its clients ([`hub`](crate::pubsub::hub)). A client's subscription is
//! an entry there. weft confirms it to the client after the shard has confirmed it. So the client gets everything that any proxy publishes
//! after the confirmation. Unsubscribing is confirmed the same way. Clients need not wait for it: [`precedence`] keeps later commands of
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
//! it; see [`publish`](crate::pubsub::publish).

mod counted;
pub(crate) mod hub;
pub(crate) mod pending_subscribes;
mod precedence;
pub(crate) mod publish;
mod questions;
pub(crate) mod subscriptions;

use std::rc::Rc;

use bytes::Bytes;
use weft_redis::command::CommandSpec;
use weft_redis::resp::{Proto, ReplyWriter, error_reply};
use weft_shards::upstream::{ReplySink, TopicKind, needs_own_conn};

use self::counted::Counted;
use crate::order::Class;
use crate::pubsub::hub::subscriber_counts::Excess;
use crate::pubsub::publish::topic_of;
use crate::queue::Pending;
use crate::session::Session;
use crate::session::dispatch::Step;
use crate::window::{RequestClass, Shape, Window};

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

impl Session {
    /// Sends or runs a publish/subscribe command.
    pub(crate) fn pubsub(&mut self, pending: Pending) -> Step {
        match pending.spec.name {
            "publish" | "spublish" => self.publish(pending),
            _ => {
                self.go_ahead(&pending);
                Step::Alone(pending)
            }
        }
    }

    /// Runs a publish/subscribe command with nothing in flight.
    pub(crate) async fn pubsub_alone(&mut self, Pending { spec, request }: Pending) {
        let context = Rc::clone(&self.context);
        let proto = self.client.proto();
        let result = match spec.name {
            "subscribe" | "psubscribe" | "ssubscribe" => {
                return self.subscriptions.subscribe(&context, &mut self.client, &self.claim, kind_of(spec), &request).await;
            }
            "unsubscribe" | "punsubscribe" | "sunsubscribe" => {
                return self.subscriptions.unsubscribe(&context, &mut self.client, kind_of(spec), &request).await;
            }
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
        let is_alone = context.unshared.holds_at(place.shard) && !context.has_echoes(&topic);
        if !is_alone || needs_own_conn([request]) || context.hub.census().is_awaited(&topic) {
            return self.submit(pending);
        }
        let Some(node) = context.upstreams.primary(place.shard) else { return self.refuse(error_reply::UPSTREAM_UNAVAILABLE) };
        let excess = context.hub.census().excess(&topic);
        let shape = Shape::Published { excess: excess.as_ref().map_or(0, Excess::receivers) };
        let ticket = self.window.push(shape, place, RequestClass::Message, request.clone());
        let sink: Rc<dyn ReplySink> = match excess {
            Some(excess) => Rc::new(Counted::new(&self.window, excess)),
            None => Rc::<Window>::clone(&self.window),
        };
        node.shared(0, self.client.proto()).send(sink, ticket, 1, |out| out.extend_from_slice(request.bytes()));
        Step::Sent
    }
}

fn written(proto: Proto, write: impl FnOnce(&mut ReplyWriter<'_>)) -> Bytes {
    let mut out = Vec::new();
    write(&mut ReplyWriter::new(&mut out, proto));
    out.into()
}
