//! The subscriptions of a worker's clients, and the shards at which the worker subscribes for them.
//!
//! Every proxy publishes and subscribes at one shard, the *post*. So messages on all channels have one order, that of one server. None
//! depends on what the nodes of a cluster tell each other. If one shard cannot carry the load, use shard channels (SPUBLISH). Each of these
//! belongs to the shard that has the slot of its name.
//!
//! A keyspace notification is published only at the shard that has the key. So the worker subscribes at every shard to the channels of
//! notifications, and to patterns that may match them ([`notification`]). Other messages that match such a pattern are taken from the post
//! alone.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use smallvec::SmallVec;

use super::notification;
use super::subscriber_counts::SubscriberCounts;
use crate::resp::{Proto, elements};
use crate::route::is_hidden;
use crate::session::budget::weight::TOPIC_BYTES;
use crate::session::budget::{Budget, Kept};
use crate::session::window::Window;
use crate::slot::Slot;
use crate::topology::{SlotMap, Topology};
use crate::upstream::{MessageSink, Subscriber, Topic, TopicKind, Upstreams};

/// All subscriptions of one worker's clients.
pub struct Hub {
    me: Weak<Self>,
    upstreams: Rc<Upstreams>,
    topology: Topology,
    census: Arc<SubscriberCounts>,
    /// A client is disconnected when more than this waits for it.
    output_bytes_max: usize,
    entries: RefCell<HashMap<Topic, Entry>>,
    /// The memory for `entries`.
    kept: Kept,
    /// Sessions that wait for the confirmation of a subscription.
    waiting: RefCell<Vec<Waker>>,
}

/// The connections on which the worker subscribes to a topic: one, except for keyspace notifications.
type Homes = SmallVec<[Rc<Subscriber>; 1]>;

/// One topic with subscribers.
#[derive(Default)]
struct Entry {
    listeners: SmallVec<[Rc<Listener>; 1]>,
    homes: Homes,
    /// The only one of `homes` whose messages count, except for keyspace notifications. `None` if there is only one home.
    post: Option<Rc<Subscriber>>,
}

/// A client, for code that sends it messages. Its session holds the other reference.
pub(in crate::session) struct Listener {
    pub(in crate::session) window: Rc<Window>,
    pub(in crate::session) proto: Cell<Proto>,
    /// Whether the client has any subscription.
    pub(in crate::session) listens: Cell<bool>,
}

impl Hub {
    /// A hub without subscriptions.
    pub fn new(
        upstreams: Rc<Upstreams>,
        topology: Topology,
        census: Arc<SubscriberCounts>,
        budget: &Arc<Budget>,
        output_bytes_max: usize,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Self {
            me: me.clone(),
            upstreams,
            topology,
            census,
            output_bytes_max,
            entries: RefCell::default(),
            kept: Kept::new(budget),
            waiting: RefCell::default(),
        })
    }

    /// How many clients of all workers subscribe to what.
    pub(super) fn census(&self) -> &SubscriberCounts {
        &self.census
    }

    /// How much more memory the worker keeps if a client subscribes to `topic`.
    pub(super) fn price(&self, topic: &Topic) -> usize {
        if self.entries.borrow().contains_key(topic) { 0 } else { weight(topic) }
    }

    /// Subscribes `listener` to `topic`. It gets all messages from now on, perhaps even before the shard has confirmed the subscription.
    /// Returns the [price](Self::price).
    pub(super) fn join(&self, topic: &Topic, listener: &Rc<Listener>) -> usize {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.entry(topic.clone()).or_default();
        entry.listeners.push(Rc::clone(listener));
        let is_first = entry.listeners.len() == 1;
        self.census.change(topic, 1, is_first.into());
        if !is_first {
            return 0;
        }
        (entry.homes, entry.post) = self.subscribers(topic);
        entry.homes.iter().for_each(|home| home.listen(topic));
        self.kept.set(self.kept.bytes() + weight(topic));
        weight(topic)
    }

    /// Unsubscribes `listener` from `topic`.
    pub(super) fn leave(&self, topic: &Topic, listener: &Rc<Listener>) {
        let mut entries = self.entries.borrow_mut();
        let Some(entry) = entries.get_mut(topic) else { return };
        entry.listeners.retain(|other| !Rc::ptr_eq(other, listener));
        let was_last = entry.listeners.is_empty();
        self.census.change(topic, -1, -i64::from(was_last));
        if was_last {
            entry.homes.iter().for_each(|home| home.ignore(topic));
            entries.remove(topic);
            self.kept.set(self.kept.bytes() - weight(topic));
        }
    }

    /// Ready when every shard of `topics` has confirmed the subscription.
    pub(super) async fn confirmed(&self, topics: &[Topic]) {
        self.all(topics, |topic| {
            let is_heard = |entry: &Entry| !entry.homes.is_empty() && entry.homes.iter().all(|home| home.is_listening(topic));
            self.entries.borrow().get(topic).is_some_and(is_heard)
        })
        .await;
    }

    /// Whether a subscription to `topic` can be expected to be confirmed soon.
    pub(super) fn is_answered(&self, topic: &Topic) -> bool {
        self.subscribers(topic).0.iter().all(|home| home.is_answered())
    }

    /// Ready when the shards have confirmed all changes to the worker's subscriptions to `topics`. Shards that cannot be reached do not
    /// count.
    pub(super) async fn settled(&self, topics: &[Topic]) {
        self.all(topics, |topic| self.subscribers(topic).0.iter().all(|home| home.is_settled(topic))).await;
    }

    /// Ready when `holds` is true for all of `topics`. After a confirmation it resumes at the first topic for which that was false. At the
    /// end it checks all topics again, because a connection may have been lost meanwhile.
    async fn all(&self, topics: &[Topic], holds: impl Fn(&Topic) -> bool) {
        let mut first = 0;
        poll_fn(|cx| {
            let missing = |from: usize| topics[from..].iter().position(|topic| !holds(topic)).map(|at| from + at);
            match missing(first).or_else(|| missing(0)) {
                Some(at) => first = at,
                None => return Poll::Ready(()),
            }
            self.waiting.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Moves subscriptions to the shards that they belong to under the current topology.
    pub fn follow_topology(&self) {
        for (topic, entry) in &mut *self.entries.borrow_mut() {
            let (homes, post) = self.subscribers(topic);
            let is_in = |homes: &[Rc<Subscriber>], home| homes.iter().any(|other| Rc::ptr_eq(other, home));
            entry.homes.iter().filter(|home| !is_in(&homes, home)).for_each(|home| home.ignore(topic));
            homes.iter().filter(|home| !is_in(&entry.homes, home)).for_each(|home| home.listen(topic));
            (entry.homes, entry.post) = (homes, post);
        }
        self.wake();
    }

    /// Where to subscribe to `topic`. Also the post, if the subscription is at other shards as well.
    fn subscribers(&self, topic: &Topic) -> (Homes, Option<Rc<Subscriber>>) {
        let Some(me) = self.me.upgrade() else { return Default::default() };
        let sink: Rc<dyn MessageSink> = me;
        let home = self.upstreams.map().owner(home_slot(topic)).and_then(|shard| self.upstreams.primary(shard));
        let home = home.map(|node| node.subscriber(&sink));
        if may_be_notified(topic) {
            (self.upstreams.primaries().iter().map(|node| node.subscriber(&sink)).collect(), home)
        } else {
            (home.into_iter().collect(), None)
        }
    }

    fn wake(&self) {
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

/// What a worker keeps for `topic`, however many of its clients subscribe to it.
fn weight(topic: &Topic) -> usize {
    TOPIC_BYTES + topic.name.len()
}

/// The slot whose owner is the shard at which `topic` is published.
pub(super) fn home_slot(topic: &Topic) -> Slot {
    match topic.kind {
        TopicKind::Channel | TopicKind::Pattern => Slot::FIRST,
        TopicKind::Shard => Slot::of(&topic.name),
    }
}

/// Whether servers may send keyspace notifications on `topic`.
fn may_be_notified(topic: &Topic) -> bool {
    match topic.kind {
        TopicKind::Channel => notification::is_channel(&topic.name),
        TopicKind::Pattern => notification::may_match(&topic.name),
        TopicKind::Shard => false,
    }
}

impl Entry {
    /// Whether clients get a message that `from` received on a topic of keyspace notifications. Only the shard with the key sends a
    /// notification. All other messages are taken from the post.
    fn believes(&self, map: &SlotMap, from: &Subscriber, frame: &Bytes) -> bool {
        let parts = elements(frame).ok().flatten().unwrap_or_default();
        let text = |part: &Bytes| memchr::memchr(b'\n', part).map(|start| part.slice(start + 1..part.len() - 2));
        let [.., channel, message] = &parts[..] else { return false };
        let (Some(channel), Some(message)) = (text(channel), text(message)) else { return false };
        if notification::is_channel(&channel) {
            // Such a topic has a home at each shard, in their order.
            let shard = map.ids().zip(&self.homes).find(|(_, home)| std::ptr::eq(Rc::as_ptr(home), from));
            return shard.is_some_and(|(shard, _)| notification::key(&channel, &message).is_none_or(|key| !is_hidden(map, shard, key)));
        }
        self.post.as_ref().is_none_or(|post| std::ptr::eq(Rc::as_ptr(post), from))
    }
}

impl MessageSink for Hub {
    fn message(&self, from: &Subscriber, topic: &Topic, frame: &Bytes) {
        let is_heard = |entry: &&Entry| !may_be_notified(topic) || entry.believes(&self.upstreams.map(), from, frame);
        if let Some(entry) = self.entries.borrow().get(topic).filter(is_heard) {
            for listener in &entry.listeners {
                listener.window.message(listener.proto.get(), frame, self.output_bytes_max);
            }
        }
    }

    fn confirmed(&self) {
        self.wake();
    }

    fn refused(&self) {
        self.topology.request_refresh();
    }
}
