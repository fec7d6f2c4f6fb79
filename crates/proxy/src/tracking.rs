//! CLIENT TRACKING: clients that cache what they have read, and are told when it changes.
//!
//! A worker with such clients gets every change from the shards, whichever client made it ([`weft_shards::upstream::InvalidationConn`]). It keeps
//! a table of which client has read what ([`tracker`]). To a shard, each worker is just one more client.
//!
//! **Guarantee**: after a client has got a value, any change of it brings an invalidation *behind* that value. That holds for changes
//! through any proxy, and also when the key expires, is evicted or flushed. Invalidations and replies come on different connections, so
//! either may be ahead of the other. The guarantee holds all the same, because:
//!
//! 1. A key is put into the table when a read of it is dispatched, before any report can come. So a change after the read finds the key
//!    there, unless an earlier invalidation has removed it.
//! 2. An invalidation goes behind everything that is in flight for the client at that moment. In the [window](crate::window) it is an entry
//!    of its own. While a command runs exclusively, it goes behind that command's reply. So the invalidation that has removed the key also
//!    comes behind the value.
//!
//! | what goes wrong | what clients are told |
//! |---|---|
//! | an invalidation connection is lost, or a primary changes | that any key may have changed, as after FLUSHALL |
//! | an invalidation connection is not ready | each value comes with its invalidation, so that no client caches what weft does not track |
//! | the affinity rules change | that any key may have changed, if their scripts may have read undeclared keys |
//! | the table is full | that some key has changed |
//! | a key changes while a read of it waits for its turn, or for a lock | perhaps that the key has changed, once too often |
//!
//! An invalidation too many costs a client another read. weft never omits one to save that. This decides some details:
//!
//! - A client's own write is followed at once by the invalidation of what it had read, before the shard reports the change. So the client
//!   never finds in its cache what it has overwritten itself. With BCAST the invalidation comes from the shard alone, perhaps a moment
//!   later.
//! - With NOLOOP, a client gets no invalidation for its own SET, MSET, SETEX and PSETEX, nor for a script that only calls one of them.
//!   Their outcome does not depend on the old value. For most other writes it gets one. The shard does not tell whether another
//!   client wrote at the same moment. With BCAST, weft therefore looks whether the client's value is still there (`tracker/own.rs`).
//! - Nor does it get one for its own scripts, new expiries, and transactions that also read. That takes round trips (`tracker/echo.rs`).
//! - weft does not see which keys a script has read. All that it declares count as read, unless the text shows that it calls no command
//!   that reads. For functions weft does not look at the text. `tracker/undeclared.rs` covers keys whose names are unknown.
//!
//! With REDIRECT, an invalidation leaves behind the replies too (`tracker/in_flight.rs`). But the application reads two connections, and
//! must not rely on their order, as in Redis.

pub(crate) mod invalidation_queue;
mod table;
pub(crate) mod totals;
pub(crate) mod tracker;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::command::{self, Access, CommandSpec, Flags, Handling, Keys};
use weft_redis::resp::Request;
use weft_routing::plan::Pending;
use weft_scripts::Reads;
use weft_scripts::sandbox::keys_of;

use self::tracker::Tracker;
use crate::clients::ClientState;
use crate::clients::budget::{Budget, Kept};
use crate::clients::tracking_options::{Kind, TrackingOptions, TrackingRequest};
use crate::pubsub::hub::Listener;
use crate::queue::{Queue, acts_at_once};
use crate::scripts::Scripts;
use crate::weight;
use crate::window::Window;

/// A client's entry in the tracker. Dropping it removes the client.
pub(crate) struct CacheTracking {
    tracker: Rc<Tracker>,
    id: u64,
    /// The memory for the client's prefixes.
    kept: Kept,
}

impl CacheTracking {
    /// An entry for client `id`, with tracking off.
    pub(crate) fn new(tracker: Rc<Tracker>, id: u64, listener: Rc<Listener>, budget: &Arc<Budget>) -> Self {
        tracker.connect(id, listener);
        Self { tracker, id, kept: Kept::new(budget) }
    }

    /// Turns tracking off.
    pub(crate) fn end(&self) {
        self.tracker.end(self.id);
        self.kept.set(0);
    }

    /// Holds the client's invalidations back, while a request is tried again exclusively. Its keys were noted at its dispatch.
    pub(crate) fn hold(&self) {
        self.tracker.hold(self.id);
    }

    /// Sends the invalidations that were held back.
    pub(crate) fn release(&self) {
        self.tracker.release(self.id);
    }

    /// Notes that the replies to all entries before the head of `window` have left. Returns whether the tracker waits for further ones.
    pub(crate) fn note_answered(&self, window: &Window) -> bool {
        self.tracker.note_answered(self.id, window.head())
    }

    /// Whether the client that this one redirects to was gone when an invalidation was due.
    pub(crate) fn is_broken(&self) -> bool {
        self.tracker.is_broken(self.id)
    }
}

impl Drop for CacheTracking {
    fn drop(&mut self) {
        self.tracker.disconnect(self.id);
    }
}

/// What a request does to keys.
#[derive(Clone, Default)]
pub(crate) struct Touched {
    read: Vec<Bytes>,
    written: Vec<Bytes>,
    /// The keys that have these new values if the reply is OK, whatever the old ones were.
    replaced: Vec<(Bytes, Bytes)>,
    /// The declared keys of scripts that may write.
    scripted: Vec<Bytes>,
    /// A script may read keys whose names weft does not know.
    reads_undeclared: bool,
    /// With NOLOOP, weft spares the client the invalidations of this kind of write.
    is_spared: bool,
}

/// A request that runs exclusively, from a client that uses CLIENT TRACKING.
pub(crate) struct TrackedCall {
    touched: Touched,
    /// When it began, weft would not have learnt of changes.
    unarmed: bool,
    /// Whether this call has to release the client's invalidations at its end.
    holds: bool,
}

/// The parts of a session that its tracking concerns.
pub(crate) struct Tracking<'a> {
    pub(crate) tracked: &'a CacheTracking,
    pub(crate) client: &'a mut ClientState,
    /// The queued commands, if the client is inside MULTI.
    pub(crate) queue: Option<&'a Queue>,
    pub(crate) window: &'a Window,
    pub(crate) scripts: &'a Scripts,
}

impl Tracking<'_> {
    /// Whether a request of a client with NOLOOP causes a report that weft has to drop. Then it must run exclusively: a report may stand
    /// for several changes, and other requests in flight would need it.
    pub(crate) fn has_echo(&self, touched: &Touched, terms: TrackingOptions) -> bool {
        let CacheTracking { tracker, id, .. } = self.tracked;
        let tracks_own_keys = terms.remembers() && !touched.read.is_empty();
        touched.is_spared && touched.changed().any(|key| tracks_own_keys || tracker.may_tell(*id, key))
    }

    /// Whether a client with NOLOOP begins to track a key that a request in flight writes. The report of that write would be an echo.
    pub(crate) fn reads_own_write(&self, touched: &Touched, terms: TrackingOptions) -> bool {
        terms.remembers() && self.tracked.tracker.is_writing(self.tracked.id, &touched.read, self.window.head())
    }

    /// Notes what a request does to keys that has just got its entry in the window.
    pub(crate) fn note_sent(&self, touched: &Touched, terms: TrackingOptions) {
        let CacheTracking { tracker, id, .. } = self.tracked;
        self.note_reads(touched, terms.remembers());
        if touched.reads() && !tracker.is_armed() {
            self.invalidate_reads(touched);
        }
        if terms.noloop {
            tracker.note_writes(*id, touched.changed(), self.window.next_ticket());
        } else if terms.redirect.is_none() {
            // With REDIRECT, the other client does not wait for this reply. Its invalidation comes from the shard's report.
            tracker.changed_by(*id, &touched.written);
        }
        tracker.make_room();
    }

    /// Notes what the client's latest request reads. The table gets the keys if it `remembers` them.
    fn note_reads(&self, touched: &Touched, remembers: bool) {
        let CacheTracking { tracker, id, .. } = self.tracked;
        if !touched.reads() {
            return;
        }
        tracker.note_read(*id, self.window.next_ticket());
        if remembers {
            tracker.remember(*id, &touched.read);
            if touched.reads_undeclared {
                tracker.begin_script(*id, &touched.read, self.window.next_ticket());
            }
        } else if touched.reads_undeclared {
            tracker.reads_any(*id);
        } else {
            tracker.reads(*id, &touched.read);
        }
    }

    /// Keeps the client from caching what a request reads, because weft would not learn of changes.
    fn invalidate_reads(&self, touched: &Touched) {
        if touched.reads_undeclared {
            self.invalidate_all();
        } else {
            self.tracked.tracker.invalidate_now(self.tracked.id, &touched.read);
        }
    }

    /// Begins to run `pending` exclusively. `None` if the client does not use CLIENT TRACKING.
    pub(crate) fn begin_turn(&mut self, pending: &Pending) -> Option<TrackedCall> {
        self.client.profile.tracking?;
        let queued = self.queue.is_some() && !acts_at_once(pending.spec.name);
        let touched = if queued { Touched::default() } else { self.touched(pending) };
        self.resume_turn(touched)
    }

    /// Begins another try of a request that does `touched` to keys.
    pub(crate) fn resume_turn(&mut self, touched: Touched) -> Option<TrackedCall> {
        let terms = self.client.profile.tracking?;
        let (tracker, id) = (&self.tracked.tracker, self.client.id());
        let holds = tracker.hold(id);
        self.note_reads(&touched, terms.remembers() || self.queue_says_caching());
        let unarmed = touched.reads() && !tracker.is_armed();
        Some(TrackedCall { touched, unarmed, holds })
    }

    /// Ends a call. Its reply, if the client gets one, was appended behind the first `before` bytes of the output.
    pub(crate) fn end_turn(&mut self, turn: Option<TrackedCall>, before: usize) {
        let Some(TrackedCall { touched, unarmed, holds }) = turn else { return };
        let (tracker, id) = (Rc::clone(&self.tracked.tracker), self.client.id());
        if let Some(terms) = self.client.profile.tracking {
            let is_ok = self.window.writer().out.is_behind(before, b"+OK\r\n");
            match terms.noloop {
                false => tracker.changed_by(id, &touched.written),
                true if touched.replaced.is_empty() || !is_ok => {}
                true if terms.kind == Kind::Broadcast => tracker.has_left(id, self.client.profile.db, &touched.replaced),
                true => tracker.skip_own_write(id, &touched.written),
            }
            if unarmed {
                self.invalidate_reads(&touched);
            }
        }
        tracker.make_room();
        if holds {
            tracker.release(id);
        }
    }

    /// If the client uses CLIENT TRACKING, tells it that any key may have changed.
    pub(crate) fn invalidate_all(&self) {
        self.tracked.tracker.invalidate_all(self.client.id());
    }

    /// CLIENT CACHING concerns one command, or one transaction.
    pub(crate) fn forget_caching(&mut self, spec: &CommandSpec) {
        if let Some(terms) = &mut self.client.profile.tracking
            && self.queue.is_none()
            && !spec.name.starts_with("client")
        {
            terms.caching = false;
        }
    }

    /// Runs CLIENT TRACKING. False if there is no memory for its prefixes.
    pub(crate) async fn track(&mut self, wish: TrackingRequest) -> bool {
        match wish {
            TrackingRequest::Off => {
                self.tracked.end();
                self.client.set_tracking(None, Vec::new());
            }
            TrackingRequest::On(terms, prefixes) => {
                if !self.tracked.kept.try_set(prefixes.iter().map(|prefix| weight::of_prefix(prefix)).sum()) {
                    return false;
                }
                let tracker = Rc::clone(&self.tracked.tracker);
                tracker.begin(self.client.id(), terms, &prefixes);
                self.client.set_tracking(Some(terms), prefixes);
                // While a shard does not report changes, the client gets an invalidation with each value.
                tracker.wait_until_armed().await;
            }
        }
        true
    }

    /// What `pending` does to keys if it runs now.
    pub(crate) fn touched(&self, pending: &Pending) -> Touched {
        let mut touched = Touched::default();
        match self.queue {
            Some(queue) if pending.spec.name == "exec" => {
                queue.commands().for_each(|(spec, request)| self.touch(&mut touched, spec, request));
                touched.replaced.clear();
                touched.is_spared = touched.reads() || !touched.scripted.is_empty();
            }
            _ => {
                self.touch(&mut touched, pending.spec, &pending.request);
                touched.is_spared = !touched.replaced.is_empty() || !touched.scripted.is_empty() || sets_expiry(pending.spec.name);
            }
        }
        touched
    }

    /// Adds what `request` does to keys. For a script weft looks at the text, if it has that.
    fn touch(&self, touched: &mut Touched, spec: &CommandSpec, request: &Request) {
        if spec.handling != Handling::Script {
            return touched.add(spec, request, spec.flags.contains(Flags::READONLY));
        }
        let words: Vec<&[u8]> = request.args_from(3).collect();
        let Some((keys, args)) = keys_of(request).and_then(|keys| words.split_at_checked(keys)) else { return };
        if !spec.flags.contains(Flags::READONLY) {
            touched.scripted.extend(keys.iter().map(|key| Bytes::copy_from_slice(key)));
        }
        match self.scripts.cache.script(spec, request).map_or(Reads::Unknown, |script| script.reads(keys, args)) {
            Reads::Nothing(None) => return,
            Reads::Nothing(Some((spec, request))) => return touched.add(spec, &request, false),
            Reads::Keys(names) => touched.read.extend(names),
            Reads::Unknown => touched.reads_undeclared = true,
        }
        touched.add(spec, request, true);
    }

    /// Whether CLIENT CACHING was queued after MULTI, so that it concerns a command after it.
    fn queue_says_caching(&self) -> bool {
        let is_opt_in = self.client.profile.tracking.is_some_and(|terms| terms.kind == Kind::OptIn);
        is_opt_in && self.queue.is_some_and(|queue| queue.commands().any(|(spec, _)| spec.name == "client|caching"))
    }
}

impl TrackedCall {
    /// Returns what the call does to keys, for the next try. This one had no result.
    pub(crate) fn put_off(&mut self) -> Touched {
        std::mem::take(&mut self.touched)
    }
}

impl Touched {
    fn reads(&self) -> bool {
        self.reads_undeclared || !self.read.is_empty()
    }

    /// The keys that may change.
    fn changed(&self) -> impl Iterator<Item = &Bytes> {
        self.written.iter().chain(&self.scripted)
    }

    fn add(&mut self, spec: &CommandSpec, request: &Request, reads: bool) {
        if !reads && !spec.is_write() {
            return;
        }
        let mut keys = Keys::new();
        // If keys cannot be found the command will be refused, so those that were found are enough.
        let _ = command::keys(spec, request, &mut keys);
        for key in keys {
            let name = request.arg_bytes(key.index as usize);
            if let Some(distance) = value_behind(spec) {
                self.replaced.push((name.clone(), request.arg_bytes(key.index as usize + distance)));
            }
            match key.access {
                _ if reads => self.read.push(name),
                Access::Write => self.written.push(name),
                Access::Read => {}
            }
        }
    }
}

/// How far behind a key its value stands in a command that, if it is answered OK, leaves exactly that value.
fn value_behind(spec: &CommandSpec) -> Option<usize> {
    match spec.name {
        "set" | "mset" => Some(1),
        "setex" | "psetex" => Some(2),
        _ => None,
    }
}

/// Whether `command` changes only the expiry of its key.
pub(crate) fn sets_expiry(command: &str) -> bool {
    matches!(command, "expire" | "pexpire" | "expireat" | "pexpireat" | "getex")
}
