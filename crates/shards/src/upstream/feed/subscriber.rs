//! The connection on which a worker listens to one server's channels, for all of its clients.
//!
//! It carries only subscriptions: on a connection that also publishes to the channel, a server may split a message. The connection is made
//! when the first topic is wanted, and again after a loss. It then subscribes again to all wanted topics. Messages published in between are
//! lost, and the sink is [told of the gap](MessageSink::interrupted).
//!
//! A channel has one subscription for each client ([`topic`]). At most one request about a topic is in flight, and it starts from what the
//! server has confirmed. So a refusal leaves no gap among the markers, on which counting relies.
//!
//! A server sends messages and answers in one order. So every message that it has published before a PING comes before the answer
//! ([`Subscriber::fence`]).
//!
//! A refusal concerns its topic alone. The connection stays, and asks again after a pause while the change is still wanted.
//!
//! A subscriber can send AUTH only in RESP3. So with a password the connection asks for that, and goes on in RESP2 if the server refuses.

mod notice;
mod topic;

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_metrics::Seldom;
use weft_redis::resp::{Request, ServerError, elements};
use weft_redis::slot::Slot;
use weft_settings::config::Credentials;

pub use self::notice::Replacement;
use self::notice::{Held, Notice};
pub use self::topic::{Topic, TopicKind};
use super::listener_conn::{self, ListenerConn, Listens};
use crate::upstream::conn::link::Link;

/// The receiver of messages. The connection's task calls it.
pub trait MessageSink {
    /// A message on `topic` that `from` received, in the form of RESP2: an array of `message`, channel, text, or of `pmessage`, pattern,
    /// channel, text.
    fn message(&self, from: &Subscriber, topic: &Topic, frame: &Bytes);
    /// The server has answered a change of subscriptions, or a PING. Or the connection is lost, and no outstanding answer will come.
    fn answered(&self);
    /// The subscriptions of `from` for `topics` have ended unasked. No later message on them has been passed on yet.
    fn interrupted(&self, from: &Subscriber, topics: &[Topic]);
    /// The server does not serve the slot of a shard channel.
    fn moved(&self);
}

/// A connection that listens; cheap to share inside its worker.
pub struct Subscriber {
    sink: Rc<dyn MessageSink>,
    wire: ListenerConn,
    state: RefCell<State>,
    complaints: Seldom,
    credentials: Credentials,
    is_clustered: bool,
    notices: Topic,
}

#[derive(Default)]
struct State {
    /// The wanted topics, and those whose UNSUBSCRIBE is not confirmed yet.
    topics: HashMap<Topic, Wish>,
    /// The requests in flight, in their order. An error does not say which request it answers.
    due: VecDeque<Due>,
    /// The topics whose last change was refused and is still wanted.
    refusals: HashMap<Topic, Refusal>,
    /// When those are asked for again.
    retry: Option<Instant>,
    /// How many UNSUBSCRIBEs of topics without clients were refused since the last retry.
    stuck: usize,
    /// Since when it has no topic, to the precision of the time-out checks.
    idle: Option<Instant>,
    /// How many topics have markers, and when that was last more than none. The announcement stays a little longer.
    shared: usize,
    last_shared: Option<Instant>,
    /// When the server has confirmed the announcement.
    announced: Option<Instant>,
    /// How many PINGs were sent, and how many of them are answered or lost with their connection.
    pings: u64,
    pongs: u64,
    /// Set between two [notices](notice).
    held: Option<Held>,
}

/// A place among the messages of a [`Subscriber`].
#[derive(Clone, Copy, Debug)]
pub struct Fence(u64);

/// The numbers of subscriptions for one topic.
#[derive(Default)]
struct Wish {
    wanted: u32,
    /// What the server has confirmed.
    granted: u32,
    /// What the request in flight leads to.
    asked: Option<u32>,
}

/// An answer that the server owes.
enum Due {
    Pong,
    Hello,
    Login,
    Change(Change),
}

/// A request that changes the subscriptions for `topic`.
struct Change {
    topic: Topic,
    from: u32,
    to: u32,
    /// The server confirms each name of the request, and this one last.
    last: Bytes,
}

enum Refusal {
    /// The server does not serve the slot now. Clients wait for the server that does.
    Moved,
    /// weft's user may subscribe to the channel, but not to its markers. The clients hear it, and count as one.
    Uncounted,
    /// The text of any other error, which waiting clients get.
    Error(String),
}

impl Subscriber {
    /// A connection along `link`, made when the first topic is wanted. Its task ends after [`close`](Self::close).
    pub fn open(link: Link, sink: Rc<dyn MessageSink>) -> Rc<Self> {
        let is_clustered = link.handshake.is_clustered;
        let this = Rc::new(Self {
            sink,
            wire: ListenerConn::default(),
            state: RefCell::default(),
            complaints: Seldom::default(),
            credentials: link.handshake.credentials.clone(),
            is_clustered,
            notices: Topic::notices(&link.handshake),
        });
        tokio::task::spawn_local(listener_conn::run(Rc::clone(&this), link));
        this
    }

    /// Subscribes to `topic` for so many `clients`. Unsubscribes if there are none.
    pub fn listen(&self, topic: &Topic, clients: u32) {
        let wanted = if topic.kind == TopicKind::Pattern { clients.min(1) } else { clients };
        if topic.kind == TopicKind::Pattern {
            self.listen(&Topic::pattern_marker(&topic.name), wanted);
        }
        if wanted > 1 && self.state.borrow_mut().last_shared.replace(Instant::now()).is_none() {
            Topic::announcements().iter().for_each(|announcement| self.listen(announcement, 1));
        }
        let mut state = self.state.borrow_mut();
        state.idle = None;
        let wish = state.topics.entry(topic.clone()).or_default();
        let before = std::mem::replace(&mut wish.wanted, wanted);
        // A new client gets a new answer. While refused clients leave one by one, the refusal stays for the rest of them.
        let is_refusal_kept = wish.granted < wanted && wanted <= before;
        state.shared = state.shared + usize::from(wanted > 1) - usize::from(before > 1);
        if !is_refusal_kept {
            state.refusals.remove(topic);
        }
        self.advance(&mut state, topic);
        drop(state);
        self.wire.wake();
    }

    /// Subscribes to the notices that tell true keyspace notifications from others, or unsubscribes.
    pub fn listen_for_notices(&self, is_wanted: bool) {
        self.listen(&self.notices, is_wanted.into());
        if self.is_clustered {
            self.listen(Topic::echo_notices(), is_wanted.into());
        }
    }

    /// Ready when the server has confirmed `topic` for so many `clients`, or for all that are left.
    ///
    /// # Errors
    /// The text of the server's refusal.
    pub fn poll_confirmed(&self, topic: &Topic, clients: u32) -> Poll<Result<(), String>> {
        let state = self.state.borrow();
        let Some(wish) = state.topics.get(topic).filter(|wish| wish.wanted > 0) else { return Poll::Pending };
        if wish.granted.min(wish.asked.unwrap_or(u32::MAX)) >= clients.min(wish.wanted) {
            return Poll::Ready(Ok(()));
        }
        match state.refusals.get(topic) {
            Some(Refusal::Uncounted) => Poll::Ready(Ok(())),
            Some(Refusal::Error(text)) => Poll::Ready(Err(text.clone())),
            Some(Refusal::Moved) | None => Poll::Pending,
        }
    }

    /// Whether the server counts no more than so many `clients` for `topic`, or than there are now. Also true if it has refused that.
    pub fn is_down_to(&self, topic: &Topic, clients: u32) -> bool {
        let state = self.state.borrow();
        let Some(wish) = state.topics.get(topic) else { return true };
        // New clients take the places of those that leave, except in a subscription that ends: they do not get its messages.
        wish.asked.is_none_or(|asked| asked > 0 && asked.max(wish.granted) <= clients.max(wish.wanted))
    }

    /// Whether the server has confirmed `topic`, and sends its messages.
    pub fn holds(&self, topic: &Topic) -> bool {
        self.state.borrow().topics.get(topic).is_some_and(|wish| wish.granted > 0)
    }

    /// Whether the server is about to end the subscription for `topic`. Messages until then are for the clients that had it.
    pub fn is_ending(&self, topic: &Topic) -> bool {
        self.state.borrow().topics.get(topic).is_some_and(|wish| wish.asked == Some(0))
    }

    /// Sets a fence behind all messages that the server has published until now.
    pub fn fence(&self) -> Fence {
        let mut state = self.state.borrow_mut();
        if self.wire.is_connected() {
            self.wire.send(listener_conn::PING);
            state.note_ping();
        }
        Fence(state.pings)
    }

    /// Whether no message from before `fence` is still to come.
    pub fn has_passed(&self, fence: Fence) -> bool {
        self.state.borrow().pongs >= fence.0
    }

    /// From when on all publishers know that this connection has markers.
    pub fn known_from(&self) -> Option<Instant> {
        self.state.borrow().announced.map(|announced| announced + SHARING_LEASE)
    }

    /// Ends the announcement of markers if there have been none for a while.
    fn withdraw(&self, now: Instant) {
        let mut state = self.state.borrow_mut();
        if state.shared > 0 {
            state.last_shared = Some(now);
        } else if state.last_shared.take_if(|then| now > *then + LINGER).is_some() {
            drop(state);
            Topic::announcements().iter().rev().for_each(|announcement| self.listen(announcement, 0));
        }
    }

    /// Whether the server can be expected to answer soon.
    pub fn is_answered(&self) -> bool {
        self.wire.is_answered()
    }

    /// For how long it has had no topic. Must be called regularly.
    pub(in crate::upstream) fn idle_for(&self, now: Instant) -> Duration {
        let mut state = self.state.borrow_mut();
        if state.topics.is_empty() { now.saturating_duration_since(*state.idle.get_or_insert(now)) } else { Duration::ZERO }
    }

    /// Ends the connection for good.
    pub fn close(&self) {
        self.wire.close();
    }

    /// Whether it was [closed](Self::close).
    pub fn is_closed(&self) -> bool {
        self.wire.is_closed()
    }

    /// Sends a PING when nothing was heard for a while, and asks again for what was refused. Gives the connection up when `is_lost` says so
    /// for the time since the answer was due. Must be called regularly.
    pub fn check_timeouts(&self, now: Instant, is_lost: impl FnOnce(Instant) -> bool) {
        self.withdraw(now);
        // A script that was killed sends no outcome. The answer to a PING shows that it has ended.
        if self.state.borrow().awaits_only_script() {
            self.fence();
        }
        let has_pinged = self.wire.check_timeouts(now, is_lost);
        let mut state = self.state.borrow_mut();
        if has_pinged {
            state.note_ping();
        }
        if state.retry.take_if(|retry| *retry <= now).is_some() {
            state.stuck = 0;
            for (topic, refusal) in std::mem::take(&mut state.refusals) {
                match refusal {
                    Refusal::Uncounted => drop(state.refusals.insert(topic, refusal)),
                    Refusal::Moved | Refusal::Error(_) => self.advance(&mut state, &topic),
                }
            }
        }
    }

    /// Sends the next request about `topic`, if one is needed and may be sent now. Forgets a topic without subscriptions.
    fn advance(&self, state: &mut State, topic: &Topic) {
        let Some(wish) = state.topics.get_mut(topic).filter(|wish| wish.asked.is_none()) else { return };
        if (wish.wanted, wish.granted) == (0, 0) {
            state.topics.remove(topic);
            return;
        }
        if wish.wanted == wish.granted || !self.wire.is_connected() || state.refusals.contains_key(topic) {
            return;
        }
        // The channel goes without its markers, so that their refusal does not silence it.
        let from = wish.granted;
        let to = if from == 0 { 1 } else { wish.wanted.clamp(from.saturating_sub(NAMES_MAX), from.saturating_add(NAMES_MAX)) };
        wish.asked = Some(to);
        let mut words = topic.change(from, to);
        self.wire.send(Request::new(&words).bytes());
        state.due.push_back(Due::Change(Change { topic: topic.clone(), from, to, last: words.pop().unwrap_or_default() }));
    }

    /// Takes in the server's word that the connection has subscribed to `name` (`joins`), or unsubscribed. False if that makes no sense.
    fn confirm(&self, name: &Topic, joins: bool) -> bool {
        let mut state = self.state.borrow_mut();
        let is_last = |change: &Change| change.topic.kind == name.kind && change.last == name.name && (change.to > change.from) == joins;
        let Some(Change { topic, from, to, .. }) = state.take_change(is_last) else {
            drop(state);
            let is_lost = name.kind == TopicKind::Shard && !joins && !name.is_marker();
            if is_lost {
                self.lose(name);
            }
            return is_lost || name.is_marker();
        };
        let Some(wish) = state.topics.get_mut(&topic).filter(|wish| !joins || wish.granted == from) else { return false };
        (wish.granted, wish.asked) = (if joins { to } else { to.min(wish.granted) }, None);
        if Topic::announcements().contains(&topic) {
            state.announced = joins.then(Instant::now);
        }
        self.advance(&mut state, &topic);
        drop(state);
        self.sink.answered();
        true
    }

    /// Notes that the server has ended the subscriptions for `topic` by itself, as it does when their slot moves away.
    fn lose(&self, topic: &Topic) {
        if self.holds(topic) {
            self.sink.interrupted(self, std::slice::from_ref(topic));
        }
        let mut state = self.state.borrow_mut();
        state.refusals.remove(topic);
        if let Some(wish) = state.topics.get_mut(topic) {
            wish.granted = 0;
        }
        self.advance(&mut state, topic);
        drop(state);
        self.sink.moved();
    }

    /// Takes in an error. False if no request is in flight, or if only the end of the connection can end its subscriptions.
    fn refuse(&self, text: &str) -> bool {
        let code = ServerError::of_text(text);
        let mut state = self.state.borrow_mut();
        // The end of a slot's subscriptions reads like the confirmation of a SUNSUBSCRIBE, whose real answer is then a MOVED too many.
        let slot = text.split(' ').nth(1).and_then(|slot| Slot::new(slot.parse().ok()?));
        let is_meant = |Change { topic, .. }: &Change| {
            code != ServerError::Moved || (topic.kind == TopicKind::Shard && slot == Some(Slot::of(&topic.name)))
        };
        let Some(Change { topic, from, to, .. }) = state.take_change(is_meant) else {
            drop(state);
            return code == ServerError::Moved || self.take_pong();
        };
        let Some(wish) = state.topics.get_mut(&topic) else { return false };
        let interrupted = (code == ServerError::Moved && wish.granted > 0).then(|| topic.clone());
        (wish.granted, wish.asked) = (if code == ServerError::Moved { 0 } else { wish.granted }, None);
        let refusal = match code {
            ServerError::Moved | ServerError::Ask | ServerError::TryAgain | ServerError::ClusterDown => Refusal::Moved,
            ServerError::NoPerm if to > from && (wish.granted > 0 || topic.is_marker()) => Refusal::Uncounted,
            _ => Refusal::Error(text.to_owned()),
        };
        if matches!(refusal, Refusal::Moved) {
            self.sink.moved();
        } else if let Some(times) = self.complaints.due(Instant::now()) {
            tracing::warn!(reply = text, for_counting = from.min(to) > 0, times, "a shard refuses a subscription");
        }
        if wish.wanted.cmp(&wish.granted) == to.cmp(&from) {
            let is_stuck = wish.wanted == 0;
            state.stuck += usize::from(is_stuck);
            state.refusals.insert(topic, refusal);
            state.retry.get_or_insert_with(|| Instant::now() + RETRY_PAUSE);
        } else {
            self.advance(&mut state, &topic);
        }
        let is_bounded = state.stuck <= STUCK_MAX;
        drop(state);
        self.sink.interrupted(self, interrupted.as_slice());
        self.sink.answered();
        is_bounded
    }

    /// Takes in the answer to the oldest request in flight. False if that is no PING.
    fn take_pong(&self) -> bool {
        let mut state = self.state.borrow_mut();
        if !matches!(state.due.pop_front(), Some(Due::Pong)) {
            return false;
        }
        state.pongs += 1;
        drop(state);
        self.sink.answered();
        true
    }

    /// Takes in the message in `frame`. False if it has to wait for the outcome of a script, and there is no memory for that.
    fn take_message(&self, topic: &Topic, frame: &Bytes) -> bool {
        if *topic == self.notices {
            return Published::of(frame).is_some_and(|notice| self.take_notice(&Notice::parse(&notice.text)));
        }
        if let Some(held) = &mut self.state.borrow_mut().held {
            return held.push(frame);
        }
        self.sink.message(self, topic, frame);
        true
    }

    /// Passes on those held messages that are true after `notice`, and its own in place of the first false one. False if one is malformed.
    fn take_notice(&self, notice: &Notice) -> bool {
        let held = self.state.borrow_mut().held.take().unwrap_or_default();
        let is_true = |frame: &&Bytes| Published::of(frame).is_none_or(|message| notice.confirms(&message.channel, &message.text));
        let (earlier, later) = held.frames.split_at(held.frames.iter().position(|frame| !is_true(&frame)).unwrap_or(0));
        let own = notice.frames(self.state.borrow().topics.iter().filter(|(_, wish)| wish.granted > 0).map(|(topic, _)| topic));
        let are_understood = earlier.iter().chain(&own).chain(later.iter().filter(is_true)).all(|frame| self.understands(frame));
        self.state.borrow_mut().held = matches!(notice, Notice::Begin).then(Held::default);
        are_understood
    }

    /// Takes in one frame. False when a subscriber does not expect it.
    fn understands(&self, frame: &Bytes) -> bool {
        // During a script, a server answers a request only with BUSY.
        let ends_script = self.state.borrow().held.is_some() && !is_message(frame) && !frame.starts_with(b"-BUSY");
        if ends_script && !self.take_notice(&Notice::Kept) {
            return false;
        }
        if self.state.borrow_mut().due.pop_front_if(|due| matches!(due, Due::Hello)).is_some() {
            return true;
        }
        if let Some(error) = frame.strip_prefix(b"-") {
            return self.refuse(String::from_utf8_lossy(error).trim_end());
        }
        // The answer to a PING while there is no subscription.
        if frame == "+PONG\r\n" {
            return self.take_pong();
        }
        let Ok(Some(parts)) = elements(frame) else { return false };
        let (Some(word), Some(name)) = (parts.first().and_then(bulk_text), parts.get(1).and_then(bulk_text)) else { return false };
        let heard = |kind| Topic { kind, name: name.clone() };
        match &word[..] {
            b"message" => return self.take_message(&heard(TopicKind::Channel), frame),
            // A beacon of the control plane, or the notice of an echo.
            b"pmessage" if parts.get(2).and_then(bulk_text).is_some_and(|name| Topic { kind: TopicKind::Channel, name }.is_marker()) => {}
            b"pmessage" => return self.take_message(&heard(TopicKind::Pattern), frame),
            b"smessage" => return self.take_message(&heard(TopicKind::Shard), frame),
            b"subscribe" | b"unsubscribe" => return self.confirm(&heard(TopicKind::Channel), word == "subscribe"),
            b"psubscribe" | b"punsubscribe" => return self.confirm(&heard(TopicKind::Pattern), word == "psubscribe"),
            b"ssubscribe" | b"sunsubscribe" => return self.confirm(&heard(TopicKind::Shard), word == "ssubscribe"),
            b"pong" => return self.take_pong(),
            _ => return false,
        }
        true
    }
}

impl State {
    /// Takes the oldest request in flight, if it is a change that `is_meant`.
    fn take_change(&mut self, is_meant: impl FnOnce(&Change) -> bool) -> Option<Change> {
        if !matches!(self.due.front(), Some(Due::Change(change)) if is_meant(change)) {
            return None;
        }
        let Some(Due::Change(change)) = self.due.pop_front() else { return None };
        if self.due.is_empty() {
            self.due.shrink_to(DUE_KEPT);
        }
        Some(change)
    }

    fn awaits_only_script(&self) -> bool {
        self.held.is_some() && self.due.is_empty()
    }

    fn note_ping(&mut self) {
        self.due.push_back(Due::Pong);
        self.pings += 1;
    }
}

impl Listens for Subscriber {
    const TAKES_ARRAYS: bool = true;

    fn note_login(&self) {
        self.state.borrow_mut().due.push_back(Due::Login);
    }

    fn end_login(&self) {
        self.state.borrow_mut().due.pop_front();
    }

    fn answers_login(&self, frame: &[u8], _: bool) -> bool {
        // A MOVED may be one too many; see `refuse`.
        let is_reply = !frame.starts_with(b"*") && !ServerError::Moved.matches(frame);
        is_reply && matches!(self.state.borrow().due.front(), Some(Due::Login))
    }

    fn wire(&self) -> &ListenerConn {
        &self.wire
    }

    fn poll_wanted(&self, cx: &Context<'_>) -> Poll<()> {
        self.wire.register(cx);
        if self.state.borrow().topics.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Subscribes to all wanted topics.
    fn begin(&self) {
        let mut state = self.state.borrow_mut();
        if !self.credentials.is_none() {
            self.wire.send(Request::new(&["HELLO", "3"]).bytes());
            state.due.push_back(Due::Hello);
        }
        let topics: Vec<Topic> = state.topics.keys().cloned().collect();
        topics.iter().for_each(|topic| self.advance(&mut state, topic));
    }

    fn frame(&self, frame: &Bytes) -> bool {
        let understood = self.understands(frame);
        if !understood {
            tracing::warn!(reply = %String::from_utf8_lossy(frame).trim_end(), "a shard's reply ends the connection for subscriptions");
        }
        understood
    }

    fn end(&self) {
        let State { mut topics, shared, last_shared, pings, .. } = self.state.take();
        let lost: Vec<Topic> = topics.iter().filter(|(_, wish)| wish.granted > 0).map(|(topic, _)| topic.clone()).collect();
        topics.retain(|_, wish| wish.wanted > 0);
        topics.values_mut().for_each(|wish| (wish.granted, wish.asked) = (0, None));
        self.state.replace(State { topics, shared, last_shared, pings, pongs: pings, ..State::default() });
        self.sink.interrupted(self, &lost);
        self.sink.answered();
    }
}

/// The last two parts of a message.
pub struct Published {
    /// Where it was published.
    pub channel: Bytes,
    /// What was published.
    pub text: Bytes,
}

impl Published {
    /// `None` if `frame` is no message.
    pub fn of(frame: &Bytes) -> Option<Self> {
        let parts = elements(frame).ok()??;
        let [.., channel, text] = &parts[..] else { return None };
        Some(Self { channel: bulk_text(channel)?, text: bulk_text(text)? })
    }
}

fn is_message(frame: &[u8]) -> bool {
    let heads: [&[u8]; 3] = [b"*3\r\n$7\r\nmessage\r\n", b"*4\r\n$8\r\npmessage\r\n", b"*3\r\n$8\r\nsmessage\r\n"];
    heads.iter().any(|head| frame.starts_with(head))
}

/// The text of a bulk string.
fn bulk_text(frame: &Bytes) -> Option<Bytes> {
    let start = memchr::memchr(b'\n', frame)? + 1;
    (frame.first() == Some(&b'$') && frame.len() >= start + 2).then(|| frame.slice(start..frame.len() - 2))
}

/// The most names in one request, so that it does not block the server.
const NAMES_MAX: u32 = 1024;

/// How long a refused change waits before it is asked for again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// For how long a publisher relies on having found no [announcement](Topic::announcements).
pub const SHARING_LEASE: Duration = Duration::from_millis(100);

/// A new announcement delays a SUBSCRIBE, so subscribers that come and go keep the old one.
const LINGER: Duration = Duration::from_secs(2);

/// The most topics without clients that a server may refuse to end. No client's budget pays for their memory.
const STUCK_MAX: usize = 4096;

/// The room for requests in flight that is kept after a burst.
const DUE_KEPT: usize = 64;
