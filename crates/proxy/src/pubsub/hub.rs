//! The subscriptions of a worker's clients, and the shards at which the worker subscribes for them.
//!
//! Every proxy publishes and subscribes at one shard, the *post*. So messages on all channels have one order, that of one server. If one
//! shard cannot carry the load, use shard channels (SPUBLISH). Each of these belongs to the shard that has the slot of its name.
//!
//! When slot 0 of a cluster moves, the post moves with it, and each proxy learns that at another moment. A subscription that changed over
//! would miss messages or get them twice. But the nodes pass every message to each other. So a subscription goes on taking its messages
//! from the former post, as long as that is a primary. The new post only counts it.
//!
//! A keyspace notification is published only at the shard that has the key. So the worker subscribes at every shard to the channels of
//! notifications, and to patterns that may match them ([`notification`]). Clients' messages on these topics are taken from the post
//! alone ([`echoes`]).

pub(crate) mod echoes;
mod gaps;
mod leaving;
mod notification;
pub(crate) mod subscriber_counts;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::resp::Proto;
use weft_redis::slot::Slot;
use weft_routing::route::is_hidden;
use weft_routing::slot_map::Mode;
use weft_settings::config::Config;
use weft_shards::topology::Topology;
use weft_shards::upstream::{MessageSink, Published, Subscriber, Topic, TopicKind, Upstreams};

use self::echoes::Echoes;
use self::leaving::Leaver;
use self::subscriber_counts::SubscriberCounts;
use crate::clients::budget::{Budget, FREE_BYTES, Kept};
use crate::clients::state::ClientShared;
use crate::weight::TOPIC_BYTES;
use crate::window::Window;
use crate::writer::{BODY_BYTES_MIN, Bodies, Message};

/// All subscriptions of one worker's clients.
pub(crate) struct Hub {
    me: Weak<Self>,
    upstreams: Rc<Upstreams>,
    topology: Topology,
    census: Arc<SubscriberCounts>,
    /// A client is disconnected when more than this waits for it.
    output_bytes_max: usize,
    entries: RefCell<HashMap<Topic, Entry>>,
    echoes: RefCell<Echoes>,
    bodies: Bodies<Topic>,
    /// The memory for `entries`.
    kept: Kept,
    /// Sessions that wait for the confirmation of a subscription.
    waiting: RefCell<Vec<Waker>>,
}

/// The connections on which the worker subscribes to a topic: one, except for keyspace notifications and after the post has moved.
type Homes = SmallVec<Rc<Subscriber>, 1>;

/// One topic with subscribers.
#[derive(Default)]
struct Entry {
    listeners: SmallVec<Rc<Listener>, 1>,
    /// Clients that unsubscribe, and still get the messages that are on their way.
    leavers: Vec<Leaver>,
    homes: Homes,
    /// The only one of `homes` whose messages count, except for keyspace notifications. `None` if there is only one home.
    post: Option<Rc<Subscriber>>,
    /// One of `homes` that was the post before, and whose messages count in place of the post's.
    former: Option<Rc<Subscriber>>,
}

/// A client, for code that sends it messages. Its session holds the other reference.
pub(crate) struct Listener {
    pub(crate) client: Arc<ClientShared>,
    pub(crate) window: Rc<Window>,
    pub(crate) proto: Cell<Proto>,
    /// Whether the client has any subscription.
    pub(crate) listens: Cell<bool>,
}

impl Hub {
    /// A hub without subscriptions.
    pub(crate) fn new(
        upstreams: Rc<Upstreams>,
        topology: Topology,
        census: Arc<SubscriberCounts>,
        budget: &Arc<Budget>,
        config: &Config,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Self {
            me: me.clone(),
            upstreams,
            topology,
            census,
            output_bytes_max: config.limits.client_output_bytes_max,
            entries: RefCell::default(),
            echoes: RefCell::default(),
            bodies: Bodies::new(budget),
            kept: Kept::new(budget),
            waiting: RefCell::default(),
        })
    }

    /// How many clients of all workers subscribe to what.
    pub(crate) fn census(&self) -> &Arc<SubscriberCounts> {
        &self.census
    }

    /// How much more memory the worker keeps if a client subscribes to `topic`.
    pub(crate) fn price(&self, topic: &Topic) -> usize {
        if self.entries.borrow().contains_key(topic) { 0 } else { weight(topic) }
    }

    /// Subscribes `listener` to `topic`. It gets all messages from now on, perhaps even before the shard has confirmed the subscription.
    /// Returns the [price](Self::price).
    pub(crate) fn join(&self, topic: &Topic, listener: &Rc<Listener>) -> usize {
        let mut entries = self.entries.borrow_mut();
        let price = if entries.contains_key(topic) { 0 } else { weight(topic) };
        let entry = entries.entry(topic.clone()).or_default();
        entry.listeners.push(Rc::clone(listener));
        let is_first = entry.listeners.len() == 1;
        self.census.change(topic, 1, is_first.into());
        if is_first {
            self.find_homes(topic, entry);
            if may_be_notified(topic) {
                self.echoes.borrow_mut().add(topic);
                self.listen_for_notices();
            }
        }
        entry.listen(topic);
        self.kept.set(self.kept.bytes() + price);
        price
    }

    /// Unsubscribes `listener` from `topic` at once. It misses the messages that are on their way, unless it was [seen off](Self::see_off).
    pub(crate) fn leave(&self, topic: &Topic, listener: &Rc<Listener>) {
        let mut entries = self.entries.borrow_mut();
        let Some(entry) = entries.get_mut(topic) else { return };
        self.uncount(topic, entry, listener);
        entry.leavers.retain(|leaver| !Rc::ptr_eq(&leaver.listener, listener));
        entry.listen(topic);
        if entry.listeners.is_empty() && entry.leavers.is_empty() {
            entries.remove(topic);
            self.kept.set(self.kept.bytes() - weight(topic));
            if may_be_notified(topic) {
                self.echoes.borrow_mut().remove(topic);
                self.listen_for_notices();
            }
        }
    }

    /// Takes `listener` out of the entry's listeners and of the census. Returns whether it was there.
    fn uncount(&self, topic: &Topic, entry: &mut Entry, listener: &Rc<Listener>) -> bool {
        let Some(at) = entry.listeners.iter().position(|other| Rc::ptr_eq(other, listener)) else { return false };
        entry.listeners.remove(at);
        self.census.change(topic, -1, -i64::from(entry.listeners.is_empty()));
        true
    }

    /// Ready when every shard of `topics` sends their messages to the worker. The error is the text of a shard's refusal.
    pub(crate) async fn heard(&self, topics: &[Topic]) -> Result<(), String> {
        loop {
            self.each(topics.len(), |at| self.poll_confirmed(&topics[at], 1)).await?;
            // A connection may have been lost meanwhile.
            if topics.iter().all(|topic| self.poll_confirmed(topic, 1) == Poll::Ready(Ok(()))) {
                return Ok(());
            }
        }
    }

    /// Ready when shards and publishers count the clients that subscribe to `topics` now. The error is the text of a shard's refusal.
    pub(crate) async fn counted(&self, topics: &[Topic]) -> Result<(), String> {
        let clients = self.clients(topics);
        self.each(topics.len(), |at| self.poll_confirmed(&topics[at], clients[at])).await?;
        let shared = topics.iter().zip(clients).filter(|(_, clients)| *clients > 1).flat_map(|(topic, _)| self.subscribers(topic).0);
        if let Some(known) = shared.filter_map(|home| home.known_from()).max().filter(|known| *known > std::time::Instant::now()) {
            tokio::time::sleep_until(known.into()).await;
        }
        Ok(())
    }

    /// Whether a subscription to `topic` can be expected to be confirmed soon.
    pub(crate) fn is_answered(&self, topic: &Topic) -> bool {
        self.subscribers(topic).0.iter().all(|home| home.is_answered())
    }

    /// Ready when the shards no longer count the clients that have left `topics`. Shards that refuse that or cannot be reached do not count.
    pub(crate) async fn settled(&self, topics: &[Topic]) {
        let clients = self.clients(topics);
        let is_settled = |at: usize| self.subscribers(&topics[at]).0.iter().all(|home| home.is_down_to(&topics[at], clients[at]));
        let _ = self.each(topics.len(), |at| if is_settled(at) { Poll::Ready(Ok(())) } else { Poll::Pending }).await;
    }

    /// How many clients subscribe to each of `topics`. A wait for these numbers ends although other clients keep coming and going.
    fn clients(&self, topics: &[Topic]) -> Vec<u32> {
        let entries = self.entries.borrow();
        topics.iter().map(|topic| entries.get(topic).map_or(0, Entry::clients)).collect()
    }

    /// Ready when every shard of `topic` has confirmed it for so many `clients`, or when one has refused.
    fn poll_confirmed(&self, topic: &Topic, clients: u32) -> Poll<Result<(), String>> {
        let entries = self.entries.borrow();
        let Some(entry) = entries.get(topic).filter(|entry| !entry.homes.is_empty()) else { return Poll::Pending };
        let mut answers = entry.homes.iter().map(|home| home.poll_confirmed(topic, clients));
        answers.find(|answer| *answer != Poll::Ready(Ok(()))).unwrap_or(Poll::Ready(Ok(())))
    }

    /// Ready when `poll` has been ready for each number below `count` in turn, or at its first error. Each answer of a shard polls again.
    async fn each(&self, count: usize, poll: impl Fn(usize) -> Poll<Result<(), String>>) -> Result<(), String> {
        for at in 0..count {
            poll_fn(|cx| {
                let answer = poll(at);
                if answer.is_pending() {
                    self.waiting.borrow_mut().push(cx.waker().clone());
                }
                answer
            })
            .await?;
        }
        Ok(())
    }

    /// Moves subscriptions to the shards that they belong to under the current topology.
    pub(crate) fn follow_topology(&self) {
        self.listen_for_notices();
        let mut disconnected = 0;
        for (topic, entry) in &mut *self.entries.borrow_mut() {
            let before = entry.sources(topic);
            let was_heard = before.iter().any(|source| source.holds(topic));
            self.find_homes(topic, entry);
            entry.listen(topic);
            if was_heard && !gaps::are_same(&before, &entry.sources(topic)) {
                disconnected += gaps::disconnect(entry.all_listeners());
            }
        }
        gaps::log(disconnected);
        self.wake();
    }

    /// Gives `entry` the homes that the current topology has for `topic`, and unsubscribes at the others.
    fn find_homes(&self, topic: &Topic, entry: &mut Entry) {
        let is_cluster = self.upstreams.map().mode() == Mode::Cluster;
        let (mut homes, mut post) = self.subscribers(topic);
        let home = post.clone().or_else(|| homes.first().filter(|_| !may_be_notified(topic)).cloned());
        let source = entry.former.take().or(entry.post.take()).or_else(|| entry.homes.first().cloned());
        let stays = |source: &Rc<Subscriber>| !source.is_closed() && home.as_ref().is_none_or(|home| !Rc::ptr_eq(home, source));
        entry.former = source.filter(|source| is_cluster && topic.kind != TopicKind::Shard && stays(source));
        if let Some(former) = entry.former.as_ref().filter(|_| !may_be_notified(topic)) {
            homes.push(Rc::clone(former));
            post = home;
        }
        for left in entry.homes.iter().filter(|home| !is_among(home, &homes)) {
            left.listen(topic, 0);
        }
        entry.homes = homes;
        entry.post = post;
    }

    /// Subscribes to the notices of echoes and of undone scripts at each shard, while any topic may have notifications.
    fn listen_for_notices(&self) {
        let mut echoes = self.echoes.borrow_mut();
        // A single server undoes no script, and a script that runs there unchanged could forge a notice.
        let homes = if echoes.has_topics() && !self.upstreams.map().is_one_server() { self.all_subscribers() } else { Homes::new() };
        echoes.listen_at(homes);
    }

    /// The connections to all shards, in their order.
    fn all_subscribers(&self) -> Homes {
        let Some(me) = self.me.upgrade() else { return Homes::new() };
        let sink: Rc<dyn MessageSink> = me;
        self.upstreams.primaries().iter().map(|node| node.subscriber(&sink)).collect()
    }

    /// Where to subscribe to `topic`. Also the post, if the subscription is at other shards as well.
    fn subscribers(&self, topic: &Topic) -> (Homes, Option<Rc<Subscriber>>) {
        let Some(me) = self.me.upgrade() else { return Default::default() };
        let sink: Rc<dyn MessageSink> = me;
        let home = self.upstreams.map().owner(home_slot(topic)).and_then(|shard| self.upstreams.primary(shard));
        let home = home.map(|node| node.subscriber(&sink));
        if may_be_notified(topic) { (self.all_subscribers(), home) } else { (home.into_iter().collect(), None) }
    }

    /// Whether the clients of `entry` get a message that `from` received. Only the shard with the key sends a notification. All other
    /// messages are taken from the post.
    fn believes(&self, topic: &Topic, entry: &Entry, from: &Subscriber, frame: &Bytes) -> bool {
        if !may_be_notified(topic) {
            return entry.is_source(from);
        }
        let Some(Published { channel, text }) = Published::of(frame) else { return false };
        if !notification::is_channel(&channel) || self.echoes.borrow_mut().take(from, topic, &channel, &text) {
            return entry.is_source(from);
        }
        // Such a topic has a home at each shard, in their order.
        let map = self.upstreams.map();
        let shard = map.ids().zip(&entry.homes).find(|(_, home)| std::ptr::eq(Rc::as_ptr(home), from));
        shard.is_some_and(|(shard, _)| notification::key(&channel, &text).is_none_or(|key| !is_hidden(&map, shard, key)))
    }

    /// The message in `frame`, for the clients of `entry`.
    fn message_of(&self, topic: &Topic, entry: &Entry, frame: &Bytes) -> Message {
        // A single client's copy of a smaller one is part of what it may hold without being counted.
        let shared_min = if entry.listeners.len() + entry.leavers.len() > 1 { BODY_BYTES_MIN } else { FREE_BYTES };
        if frame.len() < shared_min {
            return Message::copied(frame.clone());
        }
        // The text is the same for all topics that match. Long names before it have to be shared too.
        let text_len = Published::of(frame).map_or(0, |published| published.text.len() + b"\r\n".len());
        let head_len = frame.len() - text_len;
        self.bodies.share(frame.clone(), if head_len < BODY_BYTES_MIN { head_len } else { 1 }, topic)
    }

    fn wake(&self) {
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

fn is_among(home: &Rc<Subscriber>, homes: &[Rc<Subscriber>]) -> bool {
    homes.iter().any(|other| Rc::ptr_eq(other, home))
}

/// What a worker keeps for `topic`, however many of its clients subscribe to it.
fn weight(topic: &Topic) -> usize {
    // A pattern's marker repeats its name.
    TOPIC_BYTES + topic.name.len() * (1 + usize::from(topic.kind == TopicKind::Pattern))
}

/// The slot whose owner is the shard at which `topic` is published.
pub(crate) fn home_slot(topic: &Topic) -> Slot {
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
    /// How many clients the shards are to count.
    fn clients(&self) -> u32 {
        let leavers = self.leavers.iter().filter(|leaver| leaver.is_at_shards).count();
        u32::try_from(self.listeners.len() + leavers).unwrap_or(u32::MAX)
    }

    /// The listeners and the leavers.
    fn all_listeners(&self) -> impl Iterator<Item = &Rc<Listener>> {
        self.listeners.iter().chain(self.leavers.iter().map(|leaver| &leaver.listener))
    }

    /// Tells the homes how many clients subscribe to `topic`. Of several homes, only the post is asked for counts.
    fn listen(&self, topic: &Topic) {
        for home in &self.homes {
            let counts = self.post.as_ref().is_none_or(|post| Rc::ptr_eq(post, home));
            home.listen(topic, if counts { self.clients() } else { self.clients().min(1) });
        }
    }

    /// Whether clients get the messages that others have published and that `from` receives.
    fn is_source(&self, from: &Subscriber) -> bool {
        self.former.as_ref().or(self.post.as_ref()).is_none_or(|source| std::ptr::eq(Rc::as_ptr(source), from))
    }
}

impl MessageSink for Hub {
    fn message(&self, from: &Subscriber, topic: &Topic, frame: &Bytes) {
        if topic == Topic::echo_notices() {
            if let Some(notice) = Published::of(frame) {
                self.echoes.borrow_mut().expect(from, &notice.text);
            }
            return;
        }
        let entries = self.entries.borrow();
        let Some((topic, entry)) = entries.get_key_value(topic) else { return };
        if !self.believes(topic, entry, from, frame) {
            return;
        }
        let message = self.message_of(topic, entry, frame);
        // Those who have come since would get this message, and miss the next ones until the shard has their subscription.
        let newcomers = if from.is_ending(topic) { entry.listeners.len() } else { 0 };
        for listener in entry.all_listeners().skip(newcomers).filter(|listener| !listener.client.is_killed()) {
            listener.window.message(listener.proto.get(), &message, self.output_bytes_max);
        }
    }

    fn answered(&self) {
        self.wake();
    }

    fn interrupted(&self, from: &Subscriber, topics: &[Topic]) {
        let entries = self.entries.borrow();
        let mut disconnected = 0;
        for topic in topics {
            if let Some(entry) = entries.get(topic)
                && entry.sources(topic).iter().any(|source| std::ptr::eq(Rc::as_ptr(source), from))
            {
                disconnected += gaps::disconnect(entry.all_listeners());
            }
        }
        gaps::log(disconnected);
    }

    fn moved(&self) {
        self.topology.request_refresh();
    }
}
