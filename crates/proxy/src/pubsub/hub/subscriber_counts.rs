//! How many clients of this process subscribe to what. This makes PUBLISH's reply match that of a single server.
//!
//! A shard counts connections as subscribers. Each worker has one connection, however many of its clients subscribe. For its own process,
//! weft knows both numbers and corrects the count. [`publish`](crate::pubsub::publish) adds the subscribers of channels in other processes.
//! Their patterns count once for each worker.
//!
//! The correction is taken before the shard has the message. So a client that unsubscribes meanwhile waits for the shard's reply.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use weft_redis::glob;
use weft_redis::slot::Slot;
use weft_shards::upstream::{Topic, TopicKind};

use super::{home_slot, notification};

/// The subscribers of all workers.
#[derive(Debug, Default)]
pub(crate) struct SubscriberCounts {
    counts: Mutex<Counts>,
    /// The topics of each SUBSCRIBE that a shard has not confirmed, by a number of its own.
    unconfirmed: Mutex<HashMap<u64, HashSet<Topic>>>,
    /// How many SUBSCRIBEs there have been, and how many are confirmed. While both are the same, PUBLISH looks no further.
    begun: AtomicU64,
    ended: AtomicU64,
    confirmed: Notify,
    /// How many subscriptions name keyspace notifications.
    of_notifications: AtomicI64,
    /// Notified when an [`Excess`] is dropped.
    published: Notify,
}

/// What to add to the number of receivers that a shard reports for a message. Drop it when the shard has answered.
pub(crate) struct Excess {
    counts: Arc<SubscriberCounts>,
    id: MessageId,
    receivers: i64,
}

impl Excess {
    pub(crate) fn receivers(&self) -> i64 {
        self.receivers
    }
}

impl Drop for Excess {
    fn drop(&mut self) {
        self.counts.lock().publishing.remove(&self.id);
        self.counts.published.notify_waiters();
    }
}

/// Names a message on its way to the shard with `slot`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MessageId {
    slot: Slot,
    number: u64,
}

/// A SUBSCRIBE that a shard has not confirmed.
pub(crate) struct Unconfirmed<'a> {
    counts: &'a SubscriberCounts,
    number: u64,
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        lock(&self.counts.unconfirmed).remove(&self.number);
        self.counts.ended.fetch_add(1, Ordering::Release);
        self.counts.confirmed.notify_waiters();
    }
}

/// Patterns are kept apart, because each message is matched against all of them.
#[derive(Debug, Default)]
struct Counts {
    channels: HashMap<Topic, Count>,
    patterns: HashMap<Topic, Count>,
    /// The messages that have an [`Excess`], and how many have had one.
    publishing: BTreeSet<MessageId>,
    messages: u64,
}

impl Counts {
    fn excess_receivers(&self, channel: &Topic) -> i64 {
        let direct = self.of(channel.kind).get(channel).map_or(0, |count| count.clients - count.workers);
        if channel.kind == TopicKind::Channel { direct + self.excess_by_patterns(channel) } else { direct }
    }

    fn excess_by_patterns(&self, channel: &Topic) -> i64 {
        let patterns = self.patterns.iter().filter(|(topic, _)| glob::matches(&topic.name, &channel.name));
        patterns.map(|(_, count)| count.clients - count.workers).sum()
    }

    fn of(&self, kind: TopicKind) -> &HashMap<Topic, Count> {
        if kind == TopicKind::Pattern { &self.patterns } else { &self.channels }
    }

    fn of_mut(&mut self, kind: TopicKind) -> &mut HashMap<Topic, Count> {
        if kind == TopicKind::Pattern { &mut self.patterns } else { &mut self.channels }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    clients: i64,
    workers: i64,
}

impl SubscriberCounts {
    /// Notes that so many clients and workers have subscribed to `topic`. Negative numbers mean that they have unsubscribed.
    pub(crate) fn change(&self, topic: &Topic, clients: i64, workers: i64) {
        if topic.kind != TopicKind::Shard && notification::is_channel(&topic.name) {
            self.of_notifications.fetch_add(clients, Ordering::Relaxed);
        }
        let mut counts = self.lock();
        let all = counts.of_mut(topic.kind);
        let count = all.entry(topic.clone()).or_default();
        count.clients += clients;
        count.workers += workers;
        if (count.clients, count.workers) == (0, 0) {
            all.remove(topic);
        }
    }

    /// Whether a client subscribes to keyspace notifications, by a channel or a pattern that begins like theirs.
    pub(crate) fn has_notification_subscribers(&self) -> bool {
        self.of_notifications.load(Ordering::Relaxed) > 0
    }

    /// How many more clients than workers subscribe to patterns that match `channel`.
    pub(crate) fn excess_by_patterns(&self, channel: &Topic) -> i64 {
        self.lock().excess_by_patterns(channel)
    }

    /// How many more clients than workers subscribe to `channel` itself.
    pub(crate) fn excess_subscribers(&self, channel: &Topic) -> i64 {
        self.lock().of(channel.kind).get(channel).map_or(0, |count| count.clients - count.workers)
    }

    /// Counts the receivers of a message on `channel` that its shard does not know of. `None` if there are none.
    pub(crate) fn excess(self: &Arc<Self>, channel: &Topic) -> Option<Excess> {
        let mut counts = self.lock();
        let receivers = counts.excess_receivers(channel);
        if receivers == 0 {
            return None;
        }
        let id = MessageId { slot: home_slot(channel), number: counts.messages };
        counts.messages += 1;
        counts.publishing.insert(id);
        Some(Excess { counts: Arc::clone(self), id, receivers })
    }

    /// Ready when the shards with `slots` have answered each message that has an [`Excess`] now.
    pub(super) async fn published(&self, slots: &BTreeSet<Slot>) {
        let end = self.lock().messages;
        for &slot in slots {
            let earlier = MessageId { slot, number: 0 }..MessageId { slot, number: end };
            loop {
                let published = self.published.notified();
                if self.lock().publishing.range(earlier.clone()).next().is_none() {
                    break;
                }
                published.await;
            }
        }
    }

    /// Notes that a client subscribes to `topics`, until the result is dropped.
    pub(crate) fn subscribing(&self, topics: &[Topic]) -> Unconfirmed<'_> {
        let number = self.begun.fetch_add(1, Ordering::AcqRel);
        lock(&self.unconfirmed).insert(number, topics.iter().cloned().collect());
        Unconfirmed { counts: self, number }
    }

    /// Whether a client has asked for the messages on `channel`, and the shard has not confirmed that.
    pub(crate) fn is_awaited(&self, channel: &Topic) -> bool {
        if self.begun.load(Ordering::Acquire) == self.ended.load(Ordering::Acquire) {
            return false;
        }
        let hears = |topic: &Topic| topic.kind == TopicKind::Pattern && glob::matches(&topic.name, &channel.name);
        let is_channel = channel.kind == TopicKind::Channel;
        lock(&self.unconfirmed).values().any(|topics| topics.contains(channel) || is_channel && topics.iter().any(hears))
    }

    /// Ready when every client hears messages on `channel` that has asked for them.
    ///
    /// Many clients do not wait until their SUBSCRIBE is confirmed. At a single server it takes effect before anything that is sent later.
    pub(crate) async fn all_hear(&self, channel: &Topic) {
        loop {
            let confirmed = self.confirmed.notified();
            if !self.is_awaited(channel) {
                return;
            }
            confirmed.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        lock(&self.counts)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn clients_count_instead_of_the_workers_that_listen_for_them() {
        let census = Arc::<SubscriberCounts>::default();
        let channel = Topic { kind: TopicKind::Channel, name: Bytes::from_static(b"news.a") };
        let pattern = Topic { kind: TopicKind::Pattern, name: Bytes::from_static(b"news.*") };
        for (topic, clients, workers) in [(&channel, 3, 2), (&pattern, 5, 1)] {
            census.change(topic, clients, workers);
        }
        let receivers = || census.excess(&channel).map(|excess| excess.receivers());
        assert_eq!(receivers(), Some(1 + 4));
        census.change(&channel, -3, -2);
        assert_eq!(receivers(), Some(4));
        let counts = census.lock();
        assert_eq!((counts.channels.len(), counts.patterns.len()), (0, 1));
    }
}
