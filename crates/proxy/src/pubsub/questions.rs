//! PUBSUB: which channels and patterns have subscribers, and how many, at all wefts together.
//!
//! The shard at which a name is published knows that. It counts each client by a marker channel ([`Topic::marker_stem`]). One script adds
//! the markers up, in a number of steps that grows with the workers that listen, and with the logarithm of their clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;
use weft_redis::glob;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::slot_map::ShardId;
use weft_shards::upstream::{Topic, TopicKind};
use weft_txn::ExecError;

use super::PubSub;
use super::publish::topic_of;
use crate::pubsub::hub::home_slot;
use crate::window::written;

impl PubSub {
    /// The channel names that all shards know together.
    pub(super) async fn channels(&self, kind: TopicKind, request: &Request, proto: Proto) -> Result<Bytes, ExecError> {
        let replies = self.engine.shards.every_shard(request, 0, Proto::Resp2).await?;
        let mut names: BTreeSet<Bytes> = BTreeSet::new();
        for reply in &replies {
            let value = Value::parse(reply).map_err(|_| ExecError::Unreachable)?;
            let found = value.items().ok_or_else(|| ExecError::Refused(reply.clone()))?.iter().filter_map(Value::text);
            names.extend(found.map(|name| Topic { kind, name: name.clone() }).filter(|topic| !topic.is_marker()).map(|topic| topic.name));
        }
        Ok(written(proto, |reply| {
            reply.array(names.len());
            names.iter().for_each(|name| reply.bulk(name));
        }))
    }

    /// How many subscribers each name in the request has.
    pub(super) async fn subscribers(&self, kind: TopicKind, request: &Request, proto: Proto) -> Result<Bytes, ExecError> {
        let topics: Vec<Topic> = (2..request.argc()).map(|index| Topic { kind, name: request.arg_bytes(index) }).collect();
        let mut counts = Vec::with_capacity(topics.len());
        let deadline = Instant::now() + MOVE_WAIT_MAX;
        for some in topics.chunks(COUNTED_AT_ONCE) {
            counts.extend(self.count(some, deadline).await?);
        }
        Ok(written(proto, |reply| {
            reply.array(counts.len() * 2);
            for (topic, count) in topics.iter().zip(&counts) {
                reply.bulk(&topic.name);
                reply.integer(*count);
            }
        }))
    }

    /// How many subscribers `topic` has. 0 if its shard does not tell.
    pub(crate) async fn subscribers_of(&self, topic: &Topic) -> i64 {
        self.count(std::slice::from_ref(topic), Instant::now()).await.into_iter().flatten().sum()
    }

    /// What `message`, a PUBLISH or SPUBLISH, would answer now. It is not sent.
    pub(crate) async fn receivers(&self, message: &Request) -> Result<i64, ExecError> {
        self.wait_for_subscribers(message).await;
        let topic = topic_of(message);
        let subscribers: i64 = self.count(std::slice::from_ref(&topic), Instant::now() + MOVE_WAIT_MAX).await?.iter().sum();
        if topic.kind == TopicKind::Shard {
            return Ok(subscribers);
        }
        let (post, stem) = (self.home(&topic)?, Topic::pattern_marker(b"").name);
        let markers = self.list_at(post, &[&b"PUBSUB"[..], b"CHANNELS", &Topic::pattern_marker(b"*").name]).await?;
        let matches = |marker: &&[u8]| marker.strip_prefix(&stem[..]).is_some_and(|pattern| glob::matches(pattern, &topic.name));
        let matching = Vec::from_iter(markers.iter().filter_map(Value::text).map(|marker| &marker[..]).filter(matches));
        if matching.is_empty() {
            return Ok(subscribers);
        }
        let counts = self.list_at(post, &[&[&b"PUBSUB"[..], b"NUMSUB"], &matching[..]].concat()).await?;
        let workers: i64 = counts.iter().filter_map(Value::integer).sum();
        Ok(subscribers + workers + self.hub.census().excess_by_patterns(&topic))
    }

    /// The array with which `shard` answers the command of these `words`.
    async fn list_at(&self, shard: ShardId, words: &[&[u8]]) -> Result<Vec<Value>, ExecError> {
        let reply = self.engine.shards.one_shard(shard, &Request::new(words), 0, Proto::Resp2).await?;
        let Ok(Value::Array(elements)) = Value::parse(&reply) else { return Err(ExecError::Refused(reply)) };
        Ok(elements)
    }

    /// How many different patterns have subscribers.
    pub(super) async fn patterns(&self, request: &Request, proto: Proto) -> Result<Bytes, ExecError> {
        let post = self.home(&Topic { kind: TopicKind::Pattern, name: Bytes::new() })?;
        self.engine.shards.one_shard(post, request, 0, proto).await
    }

    /// The number of subscribers of each of `topics`. Until `deadline`, this waits for the map to follow a slot that has moved.
    async fn count(&self, topics: &[Topic], deadline: Instant) -> Result<Vec<i64>, ExecError> {
        loop {
            let mut homes: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
            for (index, topic) in topics.iter().enumerate().filter(|(_, topic)| !topic.is_marker()) {
                homes.entry(self.home(topic)?).or_default().push(index);
            }
            let asks = homes.iter().map(|(shard, indexes)| self.count_at(*shard, indexes.iter().map(|index| &topics[*index]).collect()));
            let answers = try_join_all(asks).await?;
            if answers.iter().all(|(_, is_served)| *is_served) || Instant::now() >= deadline {
                let mut counts = vec![0; topics.len()];
                let found = answers.into_iter().flat_map(|(counts, _)| counts);
                homes.into_values().flatten().zip(found).for_each(|(index, count)| counts[index] = count);
                return Ok(counts);
            }
            self.engine.shards.topology.request_refresh();
            tokio::time::sleep(MOVE_PAUSE).await;
        }
    }

    /// The number of subscribers that `shard` has for each of `topics`, which are of one kind. Also whether it serves them all.
    async fn count_at(&self, shard: ShardId, topics: Vec<&Topic>) -> Result<(Vec<i64>, bool), ExecError> {
        let question = if topics.iter().any(|topic| topic.kind == TopicKind::Shard) { "SHARDNUMSUB" } else { "NUMSUB" };
        let mut words = self.engine.shards.eval_at(shard, COUNT);
        words.push(question.into());
        words.extend(topics.iter().flat_map(|topic| [topic.name.clone(), topic.marker_stem().into()]));
        let reply = self.engine.shards.one_shard(shard, &Request::new(&words), 0, Proto::Resp2).await?;
        let value = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
        let mut counts: Vec<i64> = value.items().ok_or(ExecError::Refused(reply))?.iter().filter_map(Value::integer).collect();
        let is_served = counts.pop() == Some(1);
        if counts.len() == topics.len() { Ok((counts, is_served)) } else { Err(ExecError::Unreachable) }
    }

    /// The shard at which `topic` is published.
    fn home(&self, topic: &Topic) -> Result<ShardId, ExecError> {
        self.upstreams.map().owner(home_slot(topic)).ok_or(ExecError::Unreachable)
    }
}

const COUNT: &str = include_str!("count.lua");

/// More channels in one script would block a server for too long.
const COUNTED_AT_ONCE: usize = 256;

/// How long a count waits for the new shard of a shard channel, and the pause between its tries.
const MOVE_WAIT_MAX: Duration = Duration::from_secs(1);
const MOVE_PAUSE: Duration = Duration::from_millis(20);
