//! Publishes messages, and counts their receivers at all proxies.
//!
//! A shard counts a worker once, however many of its clients subscribe. Its [markers](Topic::marker_stem) tell the rest, but asking for
//! them costs the shard more than the message. So a worker that shares a subscription [announces](Topic::announcements) that at the shard.
//! A publisher that finds no announcement of another process relies on that for [`SHARING_LEASE`], and the sharing worker confirms no
//! SUBSCRIBE until so much time has passed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::command::{self, Keys};
use weft_redis::resp::{Proto, Request, Value, error_reply};
use weft_routing::plan::Pending;
use weft_routing::route::{Place, Routed};
use weft_routing::slot_map::{Mode, ShardId};
use weft_shards::upstream::{ReplySink, SHARING_LEASE, Topic, TopicKind, UpstreamError, call_node, needs_own_conn};
use weft_txn::path::is_redirect;
use weft_txn::{ExecError, single};

use super::PubSub;
use super::counted::Counted;
use crate::pubsub::hub::subscriber_counts::Excess;
use crate::pubsub::hub::{echoes, home_slot};
use crate::window::{RequestClass, Sent, Shape, Window, add_receivers};

/// Until when no other process shares a subscription at each shard.
#[derive(Default)]
pub(crate) struct Unshared(RefCell<BTreeMap<ShardId, Instant>>);

impl Unshared {
    fn holds_at(&self, shard: ShardId) -> bool {
        self.0.borrow().get(&shard).is_some_and(|until| Instant::now() < *until)
    }
}

impl PubSub {
    /// The direct route of PUBLISH and SPUBLISH: sends `message` on the shared connection, and gives it an entry in `window`.
    ///
    /// Returns false, with nothing sent, if the message needs [`publish`](Self::publish). An error is the text for the client.
    pub(crate) fn try_forward(&self, message: &Pending, window: &Rc<Window>, proto: Proto) -> Result<bool, &'static str> {
        let request = &message.request;
        let topic = topic_of(request);
        let place = self.place_of(&topic).ok_or(error_reply::CLUSTERDOWN_SLOT)?;
        let is_one_request = self.unshared.holds_at(place.shard) && !self.has_echoes(&topic);
        if !is_one_request || needs_own_conn([request]) || self.hub.census().is_awaited(&topic) {
            return Ok(false);
        }
        let node = self.upstreams.primary(place.shard).ok_or(error_reply::UPSTREAM_UNAVAILABLE)?;
        let excess = self.hub.census().excess(&topic);
        let shape = Shape::Published { excess: excess.as_ref().map_or(0, Excess::receivers) };
        let ticket = window.push_direct(shape, place, RequestClass::Message, Sent::Command(message.clone()));
        let sink: Rc<dyn ReplySink> = match excess {
            Some(excess) => Rc::new(Counted::new(window, excess)),
            None => Rc::<Window>::clone(window),
        };
        node.shared(0, proto).send(sink, ticket, 1, |out| out.extend_from_slice(request.bytes()));
        Ok(true)
    }

    /// Counts the `messages` of a script as requests to their shards. The sample of the clients' commands does not include them.
    pub(crate) fn count_requests(&self, messages: &[Request]) {
        let map = self.upstreams.map();
        for shard in messages.iter().filter_map(|message| map.shard(self.place_of(&topic_of(message))?.shard)) {
            self.engine.shards.counts.add_shard_requests(&shard.name, 1);
        }
    }

    /// Where messages on `topic` are published.
    fn place_of(&self, topic: &Topic) -> Option<Place> {
        let (map, slot) = (self.upstreams.map(), home_slot(topic));
        Some(Place { slot: (map.mode() == Mode::Cluster).then_some(slot), shard: map.owner(slot)?, db: 0 })
    }

    /// Whether a message on `topic` needs a [notice](echoes::notice) before it.
    fn has_echoes(&self, topic: &Topic) -> bool {
        echoes::has_echoes(self.upstreams.map().mode(), topic)
    }

    /// The replies to `messages`, each a PUBLISH or SPUBLISH. Those for one shard go together, in their order.
    pub(crate) async fn publish(&self, messages: &[Request], proto: Proto) -> Vec<Result<Bytes, ExecError>> {
        let (mut results, mut shards) = (vec![Err(ExecError::Unreachable); messages.len()], BTreeMap::<ShardId, Vec<usize>>::new());
        for (number, message) in messages.iter().enumerate() {
            self.wait_for_subscribers(message).await;
            self.place_of(&topic_of(message)).into_iter().for_each(|place| shards.entry(place.shard).or_default().push(number));
        }
        let published =
            shards.iter().map(|(shard, numbers)| self.publish_at(*shard, numbers.iter().map(|at| messages[*at].clone()).collect(), proto));
        shards
            .values()
            .flatten()
            .zip(join_all(published).await.into_iter().flatten())
            .for_each(|(number, result)| results[*number] = result);
        results
    }

    /// Waits until the shards have confirmed the subscriptions that should hear `message`.
    pub(crate) async fn wait_for_subscribers(&self, message: &Request) {
        // If a shard does not confirm, its subscriber gets an error, and no message.
        let _ = tokio::time::timeout(self.upstreams.config().reply_timeout, self.hub.census().all_hear(&topic_of(message))).await;
    }

    /// How many receivers are missing from the reply of `shard`, which has published `message` as a part of a transaction.
    pub(crate) async fn uncounted_receivers(&self, message: &Request, shard: ShardId) -> i64 {
        let topic = topic_of(message);
        let census = self.hub.census();
        let own = census.excess(&topic).as_ref().map_or(0, Excess::receivers);
        let own_markers = census.excess_subscribers(&topic);
        let Ok(answer) = self.engine.shards.one_shard(shard, &markers(&topic), 0, Proto::Resp2).await else { return own };
        let all_markers = self.markers(&topic, &counts(&answer)).await;
        own + (all_markers - own_markers).max(0)
    }

    async fn publish_at(&self, shard: ShardId, messages: Vec<Request>, proto: Proto) -> Vec<Result<Bytes, ExecError>> {
        let (begun, census) = (Instant::now(), self.hub.census());
        let own = Vec::from_iter(messages.iter().map(|message| census.excess(&topic_of(message))));
        let topics = if self.unshared.holds_at(shard) { BTreeSet::new() } else { messages.iter().map(topic_of).collect() };
        let own_markers = Vec::from_iter(topics.iter().map(|topic| census.excess_subscribers(topic)));
        let announced = (!topics.is_empty()).then(|| question(TopicKind::Channel, Topic::announcements().map(|topic| topic.name)));
        let mut requests = Vec::from_iter(announced.into_iter().chain(topics.iter().map(markers)));
        let questions = requests.len();
        let mut positions = Vec::with_capacity(messages.len());
        for message in &messages {
            if self.has_echoes(&topic_of(message)) {
                requests.push(echoes::notice(message));
            }
            positions.push(requests.len());
            requests.push(message.clone());
        }
        let sent = match self.upstreams.primary(shard) {
            Some(node) => call_node(&node, 0, proto, &requests, &mut None).await.map_err(|error| (error, node.is_closed())),
            None => Err((UpstreamError::NotSent, false)),
        };
        let mut answers = match sent {
            Ok(answers) => answers,
            // The shard has another server.
            Err((UpstreamError::NotSent, true)) => vec![Bytes::new(); requests.len()],
            Err((UpstreamError::NotSent, false)) => return vec![Err(ExecError::Unreachable); messages.len()],
            Err((UpstreamError::MaybeApplied, _)) => return vec![Err(ExecError::OutcomeUnknown); messages.len()],
        };
        let replies: Vec<Bytes> = positions.iter().map(|at| std::mem::take(&mut answers[*at])).collect();
        answers.truncate(questions);
        let mut others = BTreeMap::new();
        match answers.first().map(counts).as_deref() {
            Some([all, own]) if all > own => {
                for ((topic, answer), own) in topics.iter().zip(&answers[1..]).zip(own_markers) {
                    others.insert(topic, (self.markers(topic, &counts(answer)).await - own).max(0));
                }
            }
            Some(_) => drop(self.unshared.0.borrow_mut().insert(shard, begun + SHARING_LEASE)),
            None => {}
        }
        let mut results = Vec::with_capacity(messages.len());
        for ((message, reply), own) in messages.iter().zip(replies).zip(own) {
            let reply =
                if reply.is_empty() || is_redirect(&reply) { Box::pin(self.publish_again(message, proto)).await } else { Ok(reply) };
            let own = own.as_ref().map_or(0, Excess::receivers);
            results.push(reply.map(|reply| add_receivers(&reply, own + others.get(&topic_of(message)).unwrap_or(&0))));
        }
        results
    }

    /// How many subscribers all markers of `topic` have, from the `counts` of the channel and of its first markers.
    async fn markers(&self, topic: &Topic, counts: &[i64]) -> i64 {
        let [workers, first @ ..] = counts else { return 0 };
        let all = if first.last() > Some(&0) { Box::pin(self.subscribers_of(topic)).await } else { 0 };
        first.iter().sum::<i64>().max(all - workers)
    }

    async fn publish_again(&self, message: &Request, proto: Proto) -> Result<Bytes, ExecError> {
        let (spec, place) = command::lookup(message).ok().zip(self.place_of(&topic_of(message))).ok_or(ExecError::Unreachable)?;
        let send = |request| single::command(&self.engine.waits, Routed::new(spec, request, place, Keys::new()), proto, false);
        if self.has_echoes(&topic_of(message)) {
            // A notice that may have been published tells nothing about the message.
            send(echoes::notice(message)).await.map_err(|_| ExecError::Unreachable)?;
        }
        send(message.clone()).await
    }
}

/// The channel of `message`.
pub(crate) fn topic_of(message: &Request) -> Topic {
    let kind = if message.arg(0).eq_ignore_ascii_case(b"spublish") { TopicKind::Shard } else { TopicKind::Channel };
    Topic { kind, name: message.arg_bytes(1) }
}

/// Asks for the subscribers of `topic`, and of its first markers.
fn markers(topic: &Topic) -> Request {
    let stem = topic.marker_stem();
    question(topic.kind, [topic.name.clone()].into_iter().chain((2..=MARKERS_ASKED).map(|number| format!("{stem}{number}").into())))
}

fn question(kind: TopicKind, channels: impl IntoIterator<Item = Bytes>) -> Request {
    let head = ["PUBSUB", if kind == TopicKind::Shard { "SHARDNUMSUB" } else { "NUMSUB" }];
    Request::new(&Vec::from_iter(head.map(Bytes::from).into_iter().chain(channels)))
}

/// The numbers in the `answer` to a [`question`]. None if the shard forbids that.
fn counts(answer: &Bytes) -> Vec<i64> {
    Value::parse(answer).iter().filter_map(Value::items).flatten().filter_map(Value::integer).collect()
}

/// So many subscribers of one worker are counted beside the message. More take a script, right after it.
const MARKERS_ASKED: usize = 16;
