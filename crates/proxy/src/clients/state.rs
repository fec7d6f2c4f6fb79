//! The state that a connection keeps between commands, and the part of it that other connections may see.
//!
//! `CLIENT LIST` on one worker shows the clients of all workers. Redis gets this for free from its single thread. Here a session keeps its
//! state to itself, and *publishes* a copy of the [`Profile`] whenever it is about to wait. That costs one uncontended lock for
//! each wake-up, and none for a command. A reader holds the lock only while it copies the profile.
//!
//! So a listing shows each client as of its last pause. A session publishes before it lists, so that it always sees its own present state.
//!
//! No clock is read here: callers pass in the time.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::Context;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::task::AtomicWaker;
use weft_metrics::Limit;
use weft_redis::acl;
use weft_redis::resp::Proto;
use weft_settings::config::Endpoint;
use weft_shards::upstream::TopicKind;

use crate::clients::tracking_options::TrackingOptions;
use crate::clients::users::Account;

mod line;
mod peer;
mod reply_mode;

pub(crate) use peer::{Peer, PeerAddr};
pub(crate) use reply_mode::ReplyMode;

/// The state of one connection. Only its session owns and changes it.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct ClientState {
    /// Whether the client has authenticated, or need not.
    pub(crate) authenticated: bool,
    /// Whether the client may do everything, so that its requests need no check.
    pub(crate) is_unrestricted: bool,
    /// Whether the client wants replies.
    pub(crate) reply_mode: ReplyMode,
    /// Whether its last word was READONLY or READWRITE, if it has sent either.
    pub(crate) reads_replicas: Option<bool>,
    /// It has closed its connection while one of its requests waited.
    pub(crate) is_long_gone: bool,
    /// The registry holds the other reference.
    shared: Arc<ClientShared>,
    /// What `CLIENT LIST` shows and commands change.
    pub(crate) profile: Noted<Profile>,
    /// The prefixes of CLIENT TRACKING BCAST, sorted.
    tracked_prefixes: Vec<Bytes>,
    labels: Labels,
    /// The client's user. `None` until its session has looked for the first time.
    account: Option<Arc<Account>>,
    /// Where the client has connected, if weft is a cluster there.
    pub(crate) cluster: Option<&'static Endpoint>,
}

impl ClientState {
    /// The state of a connection that was just accepted. `authenticated` is true if this server needs no password. `worker` is the
    /// index of the worker that serves it.
    pub(crate) fn new(id: u64, peer: Peer, authenticated: bool, now: Instant, worker: usize) -> Self {
        let profile = Profile::new(now);
        let shared = ClientShared {
            id,
            peer,
            introduced: OnceLock::new(),
            created: now,
            profile: Mutex::new(profile),
            buffered: AtomicUsize::new(0),
            labels: Mutex::default(),
            // The session first looks up the client's user.
            calls: AtomicU8::new(USER_CHANGED),
            account: Mutex::default(),
            session: AtomicWaker::new(),
            worker: AtomicUsize::new(worker),
        };
        Self {
            profile: Noted { value: profile, changed: false },
            authenticated,
            is_unrestricted: false,
            reads_replicas: None,
            is_long_gone: false,
            account: None,
            cluster: None,
            reply_mode: ReplyMode::On,
            labels: Labels::default(),
            tracked_prefixes: Vec::new(),
            shared: Arc::new(shared),
        }
    }

    /// The number that names this connection as long as the process lives.
    pub(crate) fn id(&self) -> u64 {
        self.shared.id
    }

    /// The two ends of the connection.
    pub(crate) fn peer(&self) -> Peer {
        self.shared.peer()
    }

    /// Notes the true ends of the connection, as the load balancer between them has named them.
    pub(crate) fn is_introduced(&self, addr: PeerAddr, laddr: PeerAddr) {
        // It says so once.
        let _ = self.shared.introduced.set(Box::new(Peer { addr, laddr, ..self.shared.peer }));
    }

    /// The protocol version of replies.
    pub(crate) fn proto(&self) -> Proto {
        self.profile.proto
    }

    /// The client's user.
    pub(crate) fn account(&self) -> Option<&Arc<Account>> {
        self.account.as_ref()
    }

    /// Notes that the client is the user `account` from now on, or still is and the user has changed.
    pub(crate) fn set_account(&mut self, account: &Arc<Account>) {
        if !self.account.as_ref().is_some_and(|known| Arc::ptr_eq(known, account)) {
            self.account = Some(Arc::clone(account));
            *self.shared.account.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(account));
        }
        self.is_unrestricted = self.authenticated && account.may_do_all();
    }

    /// The names that the client gives itself and its library.
    pub(crate) fn labels(&self) -> &Labels {
        &self.labels
    }

    /// Gives the connection a label. An empty one removes it.
    pub(crate) fn set_label(&mut self, label: Label, value: Bytes) {
        *self.labels.slot(label) = value;
        let mut published = self.shared.labels.lock().unwrap_or_else(PoisonError::into_inner);
        *published = self.labels.clone();
    }

    /// The key prefixes of the client's CLIENT TRACKING BCAST.
    pub(crate) fn tracked_prefixes(&self) -> &[Bytes] {
        &self.tracked_prefixes
    }

    /// Sets the options of CLIENT TRACKING. `None` turns it off.
    pub(crate) fn set_tracking(&mut self, terms: Option<TrackingOptions>, prefixes: Vec<Bytes>) {
        self.profile.tracking = terms;
        self.tracked_prefixes = prefixes;
    }

    /// Notes that `command` begins now. Every command calls this, so the profile only changes if the command or the time does.
    pub(crate) fn begin(&mut self, command: &'static str, now: Instant) {
        if self.profile.last_interaction != now || !self.profile.command.is_some_and(|last| std::ptr::eq(last, command)) {
            self.profile.command = Some(command);
            self.profile.last_interaction = now;
        }
    }

    /// Lets `CLIENT LIST` see the present profile. Called before the session waits.
    pub(crate) fn publish(&mut self) {
        if !self.profile.changed {
            return;
        }
        *self.shared.profile.lock().unwrap_or_else(PoisonError::into_inner) = *self.profile;
        self.profile.changed = false;
    }

    /// Does what `RESET` does to the connection's state. It is then as if just accepted, except for its id, its library and its age. The
    /// caller leaves MULTI, WATCH and subscriptions.
    pub(crate) fn reset(&mut self, authenticated: bool) {
        let before = *self.profile;
        *self.profile = Profile { last_interaction: before.last_interaction, command: before.command, ..Profile::new(self.shared.created) };
        self.profile.buffered_input = before.buffered_input;
        self.profile.buffered_output = before.buffered_output;
        self.authenticated = authenticated;
        self.is_unrestricted = false;
        self.reply_mode = ReplyMode::On;
        self.reads_replicas = None;
        self.tracked_prefixes.clear();
        self.set_label(Label::Name, Bytes::new());
    }

    /// This client's line in `CLIENT INFO`, with its line feed.
    pub(crate) fn line(&self, now: Instant) -> Vec<u8> {
        let mut out = Vec::new();
        line::write(&mut out, &self.shared, &self.profile, &self.labels, now);
        out
    }

    /// Registers the task of `cx` as the one that serves the client. Killing the client wakes it.
    pub(crate) fn is_served_by(&self, cx: &Context<'_>) {
        self.shared.session.register(cx.waker());
    }

    /// Whether the client was killed.
    pub(crate) fn is_killed(&self) -> bool {
        self.shared.is_killed()
    }

    /// Whether the session has anything to do at once: the client was killed, its user has changed, or the process is to stop.
    pub(crate) fn is_called(&self) -> bool {
        self.shared.calls.load(Ordering::Acquire) != 0
    }

    /// Whether the client's user may have changed since the last call.
    pub(crate) fn takes_user_change(&self) -> bool {
        self.shared.calls.fetch_and(!USER_CHANGED, Ordering::AcqRel) & USER_CHANGED != 0
    }

    /// Records that the client migrates to `worker`.
    pub(crate) fn set_worker(&self, worker: usize) {
        self.shared.worker.store(worker, Ordering::Release);
    }

    /// The part of the state that the registry shares.
    pub(crate) fn shared(&self) -> &Arc<ClientShared> {
        &self.shared
    }
}

/// A value that remembers whether it was changed.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct Noted<T> {
    changed: bool,
    value: T,
}

impl<T> Deref for Noted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Noted<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.changed = true;
        &mut self.value
    }
}

/// What `CLIENT LIST` shows of a connection and commands change. It is small enough to be copied at each publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct Profile {
    /// The protocol version; `HELLO` changes it.
    pub(crate) proto: Proto,
    /// `CLIENT NO-EVICT`. weft evicts no clients; the flag is shown.
    pub(crate) no_evict: bool,
    /// `CLIENT NO-TOUCH`.
    pub(crate) no_touch: bool,
    /// The database; `SELECT` changes it.
    pub(crate) db: u32,
    /// The command that ran last, in full (`client|list`).
    pub(crate) command: Option<&'static str>,
    /// When it began.
    pub(crate) last_interaction: Instant,
    /// Channels, patterns and shard channels subscribed to.
    pub(crate) subscriptions: Subscriptions,
    /// The options of `CLIENT TRACKING`.
    pub(crate) tracking: Option<TrackingOptions>,
    /// Whether the client is in `MONITOR`.
    pub(crate) monitors: bool,
    /// Whether the client waits in a blocking command.
    pub(crate) blocked: bool,
    /// Commands queued and their bytes, inside MULTI.
    pub(crate) queued: Option<Queued>,
    /// Bytes that were read and not decoded yet.
    pub(crate) buffered_input: usize,
    /// Bytes of replies that the client has not read yet.
    pub(crate) buffered_output: usize,
}

impl Profile {
    /// The number of the protocol version in `HELLO` and `CLIENT LIST`.
    pub(crate) fn resp(&self) -> u8 {
        match self.proto {
            Proto::Resp2 => 2,
            Proto::Resp3 => 3,
        }
    }

    /// Whether the client has sent no request for `timeout`, and waits for nothing either.
    pub(crate) fn is_idle(&self, timeout: Duration, now: Instant) -> bool {
        let waits = self.blocked || self.monitors || self.subscriptions.any();
        !waits && now.saturating_duration_since(self.last_interaction) >= timeout
    }

    fn new(now: Instant) -> Self {
        Self {
            proto: Proto::Resp2,
            db: 0,
            no_evict: false,
            no_touch: false,
            monitors: false,
            blocked: false,
            queued: None,
            subscriptions: Subscriptions::default(),
            tracking: None,
            buffered_input: 0,
            buffered_output: 0,
            command: None,
            last_interaction: now,
        }
    }
}

/// How much a MULTI has queued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Queued {
    /// How many commands.
    pub(crate) commands: u32,
    /// Bytes of their frames.
    pub(crate) bytes: usize,
}

/// How many channels a client subscribes to, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Subscriptions {
    /// `SUBSCRIBE`.
    pub(crate) channels: u32,
    /// `PSUBSCRIBE`.
    pub(crate) patterns: u32,
    /// `SSUBSCRIBE`.
    pub(crate) shard_channels: u32,
}

impl Subscriptions {
    /// The number of subscriptions of one kind.
    pub(crate) fn of(&mut self, kind: TopicKind) -> &mut u32 {
        match kind {
            TopicKind::Channel => &mut self.channels,
            TopicKind::Pattern => &mut self.patterns,
            TopicKind::Shard => &mut self.shard_channels,
        }
    }

    /// Whether the client has any subscription. In RESP2 that leaves it a handful of commands.
    pub(crate) fn any(self) -> bool {
        self != Self::default()
    }
}

/// What a client calls itself and its library. Labels contain no spaces and line breaks. An empty one is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Labels {
    /// `CLIENT SETNAME`.
    pub(crate) name: Bytes,
    /// `CLIENT SETINFO LIB-NAME`.
    pub(crate) lib_name: Bytes,
    /// `CLIENT SETINFO LIB-VER`.
    pub(crate) lib_ver: Bytes,
}

impl Labels {
    fn slot(&mut self, label: Label) -> &mut Bytes {
        match label {
            Label::Name => &mut self.name,
            Label::LibName => &mut self.lib_name,
            Label::LibVer => &mut self.lib_ver,
        }
    }
}

/// Which of a client's [`Labels`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Label {
    /// The connection's name.
    Name,
    /// The client library's name.
    LibName,
    /// The client library's version.
    LibVer,
}

/// The part of a client's state that other threads may see. The registry holds it for listings.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct ClientShared {
    /// What the session has to do at once: [`KILLED`], [`USER_CHANGED`], [`STOPPING`].
    calls: AtomicU8,
    /// The task of the client's session.
    session: AtomicWaker,
    profile: Mutex<Profile>,
    /// The bytes of requests and replies that its session held when it last ran.
    buffered: AtomicUsize,
    pub(crate) id: u64,
    peer: Peer,
    /// What a load balancer has said about the connection.
    introduced: OnceLock<Box<Peer>>,
    created: Instant,
    labels: Mutex<Labels>,
    account: Mutex<Option<Arc<Account>>>,
    /// The index of the worker that serves the client.
    worker: AtomicUsize,
}

/// The client was killed.
const KILLED: u8 = 1;

/// A user was changed or deleted, perhaps the client's.
const USER_CHANGED: u8 = 1 << 1;

/// The process is to stop.
const STOPPING: u8 = 1 << 2;

impl ClientShared {
    /// The index of the worker that serves the client.
    pub(crate) fn worker(&self) -> usize {
        self.worker.load(Ordering::Acquire)
    }

    /// The two ends of the connection.
    pub(crate) fn peer(&self) -> Peer {
        self.introduced.get().map_or(self.peer, |peer| **peer)
    }

    /// Logs that the client has exceeded `limit`.
    pub(crate) fn log_limit(&self, limit: Limit) {
        limit.log_for(Some(self.id), Some(&self.peer().addr));
    }

    /// Ends the client's session once the current command is done. The client gets no message.
    pub(crate) fn kill(&self) {
        self.calls.fetch_or(KILLED, Ordering::Release);
        self.session.wake();
    }

    /// Makes the client's session look at its user again, before it takes another request.
    pub(crate) fn note_user_change(&self) {
        self.calls.fetch_or(USER_CHANGED, Ordering::Release);
        self.session.wake();
    }

    /// Makes the client's session check whether it is to end, now and whenever it runs.
    pub(crate) fn note_stop(&self) {
        self.calls.fetch_or(STOPPING, Ordering::Release);
        self.session.wake();
    }

    /// The name of the client's user.
    pub(crate) fn user(&self) -> Bytes {
        let account = self.account.lock().unwrap_or_else(PoisonError::into_inner);
        account.as_ref().map_or(Bytes::from_static(acl::DEFAULT), |account| account.name().clone())
    }

    /// Whether the client was idle for `timeout` when it last published, so that it may be disconnected.
    pub(crate) fn is_idle(&self, timeout: Duration, now: Instant) -> bool {
        self.published().is_idle(timeout, now)
    }

    /// Wakes the client's session, so that it checks what there is to do.
    pub(crate) fn wake(&self) {
        self.session.wake();
    }

    /// Whether the client was killed.
    pub(crate) fn is_killed(&self) -> bool {
        self.calls.load(Ordering::Acquire) & KILLED != 0
    }

    /// Appends this client's line in `CLIENT LIST`, with its line feed.
    pub(crate) fn write_line(&self, out: &mut Vec<u8>, now: Instant) {
        let labels = self.labels.lock().unwrap_or_else(PoisonError::into_inner).clone();
        line::write(out, self, &self.published(), &labels, now);
    }

    pub(super) fn published(&self) -> Profile {
        *self.profile.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.created)
    }
}
