//! Commands that wait (BLPOP, BLMOVE, XREAD BLOCK and the like), without blocking a connection to a shard.
//!
//! A shard never sees these commands. A client that blocks there would need a connection of its own. The shard would also serve it
//! regardless of the locks of a transaction that is about to commit. Instead, weft repeats the non-blocking form of the command until it
//! succeeds, guarded like any other command (protocol §7). The first of several keys that has something serves the client, wherever the
//! keys are: see [`take`]. Between tries a client costs a timer, not a connection. Keys of unhealthy shards are left out: see [`outage`].
//!
//! **When a client tries.** At once when this process writes one of its keys, or when a shard reports that another client did: see
//! [`alarm`]. While a shard does not report changes, the client polls. The pause grows from one millisecond to [`PAUSE_MAX`], and further
//! when very many clients wait. Before a try that may change something, the client looks at its keys without a lock check. That look is
//! only a hint, but many times cheaper. When a client's time-out is over, it gets a last try without that hint.
//!
//! **Which client tries.** Of the clients of this process that wait for the same key, the one that came first: see [`lines`](crate::blocking::waiters). A writer's
//! reply waits until the clients have tried that the write may serve. So the writer finds what it would find in Redis (`wake`). It waits
//! at most [`SERVING_MAX`], because those clients may also wait for keys of other shards, one of which may hang.
//!
//! A client that disconnects stops waiting. Only what a try was fetching at that moment is lost, as Redis loses what was on its way to the
//! client. If the outcome of a try is unknown, the waiting ends with an error that says so. Another try could take a second element in
//! place of the first.

pub(crate) mod alarm;
mod form;
mod outage;
mod take;
pub(crate) mod waiters;
pub(crate) mod wake;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use weft_redis::command::{self, Handling};
use weft_redis::resp::{Proto, Request, Value, error_reply};
use weft_shards::route::{self, Route, RouteError, Routed};
use weft_txn::ExecError;

use self::form::{Form, Operation, is_nothing};
use crate::blocking::waiters::{Family, QueueName, Release, Ticket, Tokens, WakeToken};
use crate::blocking::wake::SERVING_MAX;
use crate::clients::budget::Kept;
use crate::errors;
use crate::execute::Executor;
use crate::queue::Pending;
use crate::session::Context;
use crate::tracking::Touched;
use crate::weight;
use crate::weight::LOOKS_AT_ONCE;

/// A client that waits.
pub(crate) struct Blocked {
    /// What the client has sent, for when its rights change.
    pub(crate) sent: Pending,
    form: Form,
    place: Ticket,
    deadline: Option<Instant>,
    /// How long the next pause is.
    pause: Duration,
    /// How long a consumer that is woken waits for the shards of its streams to answer. It then reads the streams of those that have.
    patience: Duration,
    /// How many tries there were.
    tries: u32,
    /// The last try says nothing about some keys: it failed, or ended at a key where another client is ahead.
    is_unsure: bool,
    /// For each key, whether it counts as empty in this try, because its shard is unhealthy.
    is_skipped: Vec<bool>,
    /// A digest of the streams' last entries at the last look. `None` if the next try is worthwhile without a look.
    seen: Option<u64>,
    /// When a stream becomes another type, the client waits on, as if the key did not exist. XREAD does that.
    bears_other_types: bool,
    /// What the command does to keys. Only needed for a client that uses CLIENT TRACKING.
    pub(crate) touched: Touched,
    /// The memory for the keys.
    kept: Kept,
}

/// The first pause, and the longest while clients wait for fewer than [`CROWD`] keys.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// The pause of a client that is woken by changes to its keys. It only matters if a notification was lost.
const PAUSE_WOKEN: Duration = Duration::from_secs(30);

/// A consumer's first [`Blocked::patience`]. It doubles up to [`SERVING_MAX`] with each miss, so that a distant shard is read too.
const PATIENCE_MIN: Duration = Duration::from_millis(100);

/// The argument of LMOVE that names the destination key.
const DESTINATION: usize = 2;

/// The pause doubles when clients wait for so many keys, triples at twice as many, and so on. So ten thousand clients ask the shards no
/// more often than a thousand.
const CROWD: u32 = 1000;

/// After so many looks at streams, a try follows even if no entry was added, because consumer groups change too.
const LOOKS: u32 = 16;

impl Blocked {
    /// Begins to wait, after a first try. False if there is no memory for that.
    pub(crate) fn begin(&mut self) -> bool {
        let has_room = self.kept.try_set(weight::of_blocked(self.form.keys.len(), &self.sent.request));
        if has_room {
            self.place.block();
        }
        has_room
    }

    /// When to look again if nothing wakes the client. `None` if other clients are ahead of it at all of its keys. Changes wake a client as
    /// far as the shards report them.
    pub(crate) fn next_look(&mut self, context: &Context, db: u32) -> Option<Instant> {
        let mut next = (0..self.form.keys.len()).filter(|number| self.place.is_next_at(*number)).peekable();
        next.peek()?;
        // `hears` also starts the tracking of a key, so call it for all keys. `any` would stop early.
        let unheard = next.filter(|number| !context.alarm.hears(db, &self.form.keys[*number])).count();
        // A server does not report changes to a stream's consumer groups.
        let pause = if unheard == 0 && !self.is_unsure && !self.loses_streams() {
            PAUSE_WOKEN
        } else {
            let keys = context.waiting.len().saturating_mul(self.form.keys.len());
            let crowd = 1 + u32::try_from(keys).unwrap_or(u32::MAX) / CROWD;
            let pause = self.pause * crowd;
            self.pause = (self.pause * 2).min(PAUSE_MAX);
            pause
        };
        Some(Instant::now() + pause.mul_f64(0.5 + fastrand::f64() / 2.0))
    }

    /// Waits until another try is worthwhile, at most until `next`.
    pub(crate) async fn rest(&mut self, next: Option<Instant>) {
        let until = [next, self.deadline].into_iter().flatten().min();
        tokio::select! {
            () = self.place.woken() => {
                self.pause = PAUSE_MIN;
                // A consumer may have got its turn, or its group may have changed. A look shows neither.
                self.seen.take_if(|_| self.form.group.is_some());
            }
            () = sleep_until(until) => {}
        }
    }

    /// Before a last try, waits until the clients have tried that are ahead at the keys with these `numbers`, at most until `last`.
    async fn let_others_try(&self, numbers: &[usize], tokens: &mut Tokens, last: Instant) {
        let (token, done) = oneshot::channel();
        let mut given = tokens.clone();
        given.add(WakeToken::new(token).into());
        self.place.give_way(numbers, given);
        tokio::select! {
            // Closed: the clients ahead have tried.
            _ = timeout_at(last, done) => {}
            // The token came back to this client, which is first now.
            () = self.place.woken() => {}
        }
        tokens.add(self.place.tokens());
    }

    /// The numbers of the keys at which other clients are ahead.
    fn behind(&self) -> Vec<usize> {
        self.reachable(self.form.keys.len()).filter(|number| !self.place.is_next_at(*number)).collect()
    }

    /// The key to which a try may move an element.
    fn destination(&self, db: u32) -> Option<(u32, Bytes)> {
        match &self.form.operation {
            Operation::Move(request) => Some((db, request.arg_bytes(DESTINATION))),
            Operation::Pop(_) | Operation::Read(_) => None,
        }
    }

    fn is_over(&self) -> bool {
        self.tries > 0 && self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Whether the waiting ends when a stream is deleted. That is so for XREADGROUP.
    fn loses_streams(&self) -> bool {
        self.form.family == Family::Stream && !self.bears_other_types
    }

    /// Whether the client keeps waiting after `error`, because it says nothing about the client's request.
    fn bears(&self, error: &[u8]) -> bool {
        let other_type = self.bears_other_types && error.starts_with(b"-WRONGTYPE");
        self.tries > 0 && (other_type || is_passing(error))
    }
}

/// Whether `reply` says that a stream or its consumer group does not exist.
fn is_about_streams(reply: &[u8]) -> bool {
    [&b"-NOGROUP"[..], b"-WRONGTYPE"].iter().any(|code| reply.starts_with(code))
}

/// Whether `reply` is one of [`PASSING`].
fn is_passing(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").is_some_and(|error| PASSING.iter().any(|code| error.starts_with(code.as_bytes())))
}

/// Errors of a server that go away by themselves.
const PASSING: [&str; 7] = ["LOADING", "CLUSTERDOWN", "MASTERDOWN", "READONLY", "TRYAGAIN", "BUSY", "NOREPLICAS"];

async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

impl Executor {
    /// Puts the `client` in line for the keys of its blocking command.
    pub(crate) async fn line_up(&self, client: u64, Pending { spec, mut request }: Pending) -> Result<Blocked, ExecError> {
        request.detach();
        let mut form = match form::form(spec.name, &request) {
            Ok(form) => form,
            Err(text) => {
                let text = if self.context.is_since_7_2() { form::in_newer_words(text, spec.name, &request) } else { text };
                return Err(ExecError::Rejected(text.to_owned()));
            }
        };
        let db = self.db;
        if matches!(route::route(&self.context.upstreams.map(), db, spec, &request), Ok(Route::Several(_))) {
            self.context.counts.count_cross_shard(spec.name);
        }
        let lines =
            form.keys.iter().map(|key| QueueName { db, key: key.clone(), family: form.family, group: form.group.clone() }).collect();
        let place = self.context.waiting.join(client, lines);
        let begun = self.fix_ends(&mut form).await?;
        Ok(Blocked {
            sent: Pending { spec, request },
            place,
            deadline: form.timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            pause: PAUSE_MIN,
            patience: PATIENCE_MIN,
            tries: u32::from(begun),
            is_unsure: false,
            is_skipped: vec![false; form.keys.len()],
            seen: None,
            bears_other_types: form.family == Family::Stream && !spec.is_write(),
            touched: Touched::default(),
            kept: Kept::new(&self.context.budget),
            form,
        })
    }

    /// Tries the command once, unless the client is `denied` it by now. Returns the reply, or `None` if the client goes on waiting.
    pub(crate) async fn attempt(&self, blocked: &mut Blocked, denied: Option<String>) -> Option<Result<Bytes, ExecError>> {
        let mut tokens = blocked.place.tokens();
        let mut moving = blocked.destination(self.db).map(|place| self.context.waiting.begin_write([place]));
        let is_over = blocked.is_over();
        let result = match blocked.place.released() {
            Some(Release::Error) => Err(ExecError::Rejected(error_reply::UNBLOCKED.to_owned())),
            Some(Release::TimedOut) => Ok(null(self.proto)),
            None if let Some(text) = denied => Err(ExecError::Rejected(text)),
            None => match self.try_now(blocked, &mut tokens).await {
                Some(result) => result,
                None if is_over => {
                    moving = None;
                    // If there was nothing for this client, there is nothing for those behind it.
                    if !blocked.is_unsure {
                        tokens = Tokens::default();
                    }
                    Ok(null(self.proto))
                }
                None => return None,
            },
        };
        blocked.place.leave(moving.as_ref(), tokens);
        Some(result)
    }

    /// Tries once. `None` if the client has to wait on.
    async fn try_now(&self, blocked: &mut Blocked, tokens: &mut Tokens) -> Option<Result<Bytes, ExecError>> {
        blocked.is_unsure = false;
        blocked.is_skipped.fill(false);
        if blocked.tries == 0 && blocked.sent.spec.is_write() {
            self.context.probe_for(blocked, self.db).await;
        }
        self.context.skip_unhealthy(blocked, self.db);
        let result = loop {
            let result = match &blocked.form.operation {
                // The server words the error for a command without keys.
                _ if !blocked.is_skipped.is_empty() && !blocked.is_skipped.contains(&false) => Ok(None),
                Operation::Pop(_) | Operation::Move(_) => self.take(blocked, tokens).await,
                Operation::Read(_) => self.read(blocked, tokens).await,
            };
            match &result {
                Ok(None) | Err(ExecError::LockWait) => {}
                Ok(Some(reply)) if reply.starts_with(b"-") => {}
                Err(ExecError::Unreachable | ExecError::Refused(_)) => self.context.probe_for(blocked, self.db).await,
                _ => break result,
            }
            // Nothing was taken, perhaps because a shard has failed meanwhile.
            if !self.context.skip_unhealthy(blocked, self.db) {
                break result;
            }
            blocked.seen = None;
        };
        blocked.is_unsure |= blocked.is_skipped.contains(&true);
        let has_failed = match &result {
            Ok(Some(reply)) => reply.starts_with(b"-") && blocked.bears(reply),
            Err(ExecError::Unreachable | ExecError::LockWait) => blocked.tries > 0,
            Err(ExecError::Refused(error)) => blocked.bears(error),
            _ => false,
        };
        blocked.tries = blocked.tries.saturating_add(1);
        if has_failed {
            (blocked.is_unsure, blocked.seen) = (true, None);
            return None;
        }
        result.transpose()
    }

    /// Reads streams by XREAD or XREADGROUP. A consumer leaves new entries to those of its group that blocked before it.
    async fn read(&self, blocked: &mut Blocked, tokens: &mut Tokens) -> Result<Option<Bytes>, ExecError> {
        let (context, proto, db) = (Rc::clone(&self.context), self.proto, self.db);
        if blocked.tries > 0 {
            // A key of another type keeps its `$`, and the client waits on.
            let _ = self.fix_ends(&mut blocked.form).await;
        }
        if blocked.seen.is_some() && !blocked.is_over() && !context.have_changed(blocked, db).await {
            return Ok(None);
        }
        let turns = match blocked.form.group {
            Some(_) => context.turns(blocked, tokens, db).await,
            None => Vec::new(),
        };
        blocked.seen.get_or_insert_default();
        let Operation::Read(request) = &blocked.form.operation else { return Ok(None) };
        let spares = blocked.tries == 0 && turns.contains(&false);
        let mut request = if spares { form::sparing(request, &turns) } else { request.clone() };
        let stays = if spares || turns.is_empty() { Vec::from_iter(blocked.is_skipped.iter().map(|is| !is)) } else { turns.clone() };
        if stays.contains(&false) {
            if !stays.contains(&true) {
                return Ok(None);
            }
            request = form::narrowed(&request, &stays);
        }
        let keys = Vec::from_iter(blocked.form.keys.iter().zip(&stays).filter(|(_, stays)| **stays).map(|(key, _)| key.clone()));
        // Look whether the streams exist when the command begins. They may be gone when the try reaches them.
        let found = async { blocked.loses_streams() && blocked.tries == 0 && context.are_streams(&keys, db).await };
        // XREADGROUP is never given up, because it changes its group.
        let watched = if blocked.sent.spec.is_write() { Vec::new() } else { Vec::from_iter(keys.iter().map(|key| &key[..])) };
        let tried = pin!(context.try_once(&request, db, proto));
        let (found, frame) = join(found, context.unless_stalled(&watched, tried)).await;
        if matches!(&frame, Err(ExecError::Refused(error)) if is_passing(error)) {
            // A look at each key shows which shard refuses.
            context.are_streams(&keys, db).await;
        }
        let frame = match frame {
            Ok(error) | Err(ExecError::Refused(error)) if turns.is_empty() && error.starts_with(b"-WRONGTYPE") && blocked.bears(&error) => {
                Box::pin(context.read_remaining(&request, &keys, db, proto)).await?.unwrap_or(error)
            }
            frame if spares => form::without_empty_streams(frame?, proto),
            frame => frame?,
        };
        // A server that begins the command anew answers the error of that try.
        if blocked.loses_streams() && is_about_streams(&frame) && (found || blocked.tries > 0) && !context.begins_anew() {
            return match context.are_streams(&keys, db).await {
                false => Err(ExecError::Rejected(error_reply::STREAM_GONE.to_owned())),
                true if blocked.tries > 0 => Err(ExecError::Rejected(error_reply::GROUP_GONE.to_owned())),
                true => Ok(Some(frame)),
            };
        }
        if !is_nothing(&frame) {
            return Ok(Some(frame));
        }
        blocked.place.found_nothing(&turns);
        Ok(None)
    }

    /// Replaces XREAD's `$` by the last id of the stream when the command begins, not at each try. A stream whose shard does not
    /// tell keeps it until a later try. Returns whether one was replaced, so that the command has begun.
    async fn fix_ends(&self, form: &mut Form) -> Result<bool, ExecError> {
        let Operation::Read(request) = &mut form.operation else { return Ok(false) };
        let first = request.argc() - form.keys.len();
        if !request.arg(0).eq_ignore_ascii_case(b"XREAD") || !request.args_from(first).any(|id| id == b"$") {
            return Ok(false);
        }
        let mut args: Vec<Bytes> = (0..request.argc()).map(|index| request.arg_bytes(index)).collect();
        let open = Vec::from_iter(form.keys.iter().zip(&args[first..]).filter(|(_, id)| id.as_ref() == b"$").map(|(key, _)| key.clone()));
        let context = &self.context;
        let replies = look_at_each(&open, async |key| Some(context.newest(key, self.db, context.is_strict()).await)).await;
        let mut result = Ok(false);
        for (id, reply) in args[first..].iter_mut().filter(|id| id.as_ref() == b"$").zip(replies) {
            match reply {
                // The try finds out why.
                Err(ExecError::Unreachable | ExecError::Rejected(_)) => {}
                Ok(error) | Err(ExecError::Refused(error)) if is_passing(&error) => {}
                Err(error) => result = Err(error),
                Ok(error) if error.starts_with(b"-") => result = Err(ExecError::Refused(error)),
                Ok(reply) => {
                    let newest = Value::parse(&reply).ok().and_then(|reply| reply.items()?.first()?.items()?.first()?.text().cloned());
                    *id = newest.unwrap_or(Bytes::from_static(b"0-0"));
                    result = result.and(Ok(true));
                }
            }
        }
        *request = Request::new(&args);
        result
    }
}

impl Context {
    /// Whether the client's streams have changed since the last look. There is no lock check, so this is only a hint.
    async fn have_changed(&self, blocked: &mut Blocked, db: u32) -> bool {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let keys = Vec::from_iter(blocked.reachable(blocked.form.keys.len()).map(|number| blocked.form.keys[number].clone()));
        let looks = look_at_each(&keys, async |key| Some(hasher.hash_one(self.newest(key, db, false).await.ok()?)));
        let is_consumer = blocked.form.group.is_some();
        let looks = tokio::select! {
            biased;
            looks = looks => looks,
            // A shard may hang, and meanwhile other consumers wait behind this one at the streams of other shards. Nothing rings again for
            // a stream that the last try has left out because its shard was late.
            _ = timeout(SERVING_MAX, blocked.place.woken()), if is_consumer => {
                blocked.seen = None;
                return true;
            }
        };
        if looks.len() < keys.len() {
            return is_consumer && blocked.tries.is_multiple_of(LOOKS);
        }
        let digest = hasher.hash_one(looks);
        blocked.seen.replace(digest) != Some(digest) || blocked.tries.is_multiple_of(LOOKS)
    }

    /// For each stream of a consumer, whether it reads the stream now. If its time is over, those ahead of it try first.
    async fn turns(&self, blocked: &mut Blocked, tokens: &mut Tokens, db: u32) -> Vec<bool> {
        let keys = &blocked.form.keys;
        if blocked.tries == 0 {
            return (0..keys.len()).map(|number| !blocked.is_skipped[number] && !blocked.place.is_behind_starved(number)).collect();
        }
        // A writer may have woken the consumer during its look.
        tokens.add(blocked.place.tokens());
        let behind = blocked.behind();
        if !behind.is_empty() && blocked.is_over() {
            blocked.let_others_try(&behind, tokens, Instant::now() + SERVING_MAX).await;
        }
        let mut turns: Vec<bool> = (0..keys.len()).map(|number| !blocked.is_skipped[number] && blocked.place.is_next_at(number)).collect();
        let own: Vec<Bytes> = keys.iter().zip(&turns).filter(|(_, is_own)| **is_own).map(|(key, _)| key.clone()).collect();
        if keys.len() > 1 || own.iter().filter_map(|key| self.primary_of(key)).any(|node| node.is_in_doubt()) {
            // A shard that is away must not keep the entries of other shards from this consumer and those behind it.
            let limit = if blocked.seen.is_none() && !blocked.is_over() { blocked.patience } else { SERVING_MAX };
            let kinds = look_at_each(&own, async |key| Some(timeout(limit, self.kind(key, db)).await)).await;
            if kinds.iter().any(Result::is_err) {
                // No digest is 0, so another try follows as soon as all shards answer a look.
                (blocked.is_unsure, blocked.seen) = (true, Some(0));
                blocked.patience = (blocked.patience * 2).min(SERVING_MAX);
            }
            for (is_own, kind) in turns.iter_mut().filter(|is_own| **is_own).zip(kinds) {
                *is_own = matches!(kind, Ok(Some(kind)) if kind.starts_with(b"+"));
            }
        }
        turns
    }

    /// Sends `request`, an XREAD, for those of its `keys` that are streams; `None` if none is. A key that has got another type while the
    /// client waits must not hide the entries of the others.
    async fn read_remaining(&self, request: &Request, keys: &[Bytes], db: u32, proto: Proto) -> Result<Option<Bytes>, ExecError> {
        let kinds = look_at_each(keys, async |key| Some(self.kind(key, db).await)).await;
        let are_streams: Vec<bool> = kinds.iter().map(|kind| kind.as_deref() == Some(b"+stream\r\n")).collect();
        if !are_streams.contains(&true) {
            return Ok(None);
        }
        self.try_once(&form::narrowed(request, &are_streams), db, proto).await.map(Some)
    }

    /// Whether `keys` are streams. There is no lock check, so this is only a hint.
    async fn are_streams(&self, keys: &[Bytes], db: u32) -> bool {
        let kinds = look_at_each(keys, async |key| self.kind(key, db).await).await;
        kinds.len() == keys.len() && kinds.iter().all(|kind| &kind[..] == b"+stream\r\n")
    }

    async fn kind(&self, key: &[u8], db: u32) -> Option<Bytes> {
        self.look_by(&Request::new(&[b"TYPE", key]), db, false).await.ok()
    }

    /// The last entry of the stream `key`.
    async fn newest(&self, key: &[u8], db: u32, strict: bool) -> Result<Bytes, ExecError> {
        self.look_by(&Request::new(&[b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"]), db, strict).await
    }

    /// The reply to `request`, which reads the key in its first argument.
    async fn look_by(&self, request: &Request, db: u32, strict: bool) -> Result<Bytes, ExecError> {
        let keys = [request.arg(1)];
        let look = pin!(self.single(request, db, Proto::Resp2, strict));
        self.unless_stalled(&keys, look).await
    }

    async fn try_once(&self, request: &Request, db: u32, proto: Proto) -> Result<Bytes, ExecError> {
        let map = self.upstreams.map();
        let Ok(spec) = command::lookup(request) else { return Err(ExecError::Unreachable) };
        match (route::route(&map, db, spec, request), spec.handling) {
            (Ok(Route::Several(keys)), Handling::Move) => self.transfer(request, &keys, proto).await,
            (Ok(Route::Several(keys)), _) => self.read_streams(spec, request, &keys, proto).await,
            _ => {
                let tried = self.single(request, db, proto, self.is_strict()).await;
                if tried.is_ok() {
                    self.counts.count_try(spec.name);
                }
                tried
            }
        }
    }

    /// Routes a request whose keys are all at one participant.
    fn at_one(&self, request: &Request, db: u32) -> Result<Routed, ExecError> {
        let map = self.upstreams.map();
        let Ok(spec) = command::lookup(request) else { return Err(ExecError::Unreachable) };
        match route::route(&map, db, spec, request) {
            Ok(Route::One(routed)) => Ok(routed),
            Ok(Route::Several(_)) => Err(ExecError::Rejected(error_reply::several_shards(spec.name))),
            Err(RouteError::Keys(error)) if errors::is_the_shards_to_tell(error) => {
                route::anywhere(&map, spec, request.clone()).ok_or(ExecError::Unreachable)
            }
            Err(error) => Err(ExecError::Rejected(errors::route(&error, spec))),
        }
    }

    /// Runs a request whose keys are all at one participant.
    pub(crate) async fn single(&self, request: &Request, db: u32, proto: Proto, strict: bool) -> Result<Bytes, ExecError> {
        let routed = self.at_one(request, db)?;
        let result = self.engine.single(routed.clone(), proto, strict).await;
        if let Ok(reply) | Err(ExecError::Refused(reply)) = &result
            && let Some(error) = reply.strip_prefix(b"-")
        {
            self.upstreams.with_primary(routed.place.shard, |node| node.note_refusal(error));
        }
        if result.as_ref().is_ok_and(|reply| !is_nothing(reply)) && routed.writes() {
            self.signal_key_ready(&routed);
        }
        result
    }
}

/// What `look` finds at each of `keys`, up to the first key for which it has no answer.
async fn look_at_each<T>(keys: &[Bytes], look: impl AsyncFn(&Bytes) -> Option<T>) -> Vec<T> {
    let mut found = Vec::with_capacity(keys.len());
    for some in keys.chunks(LOOKS_AT_ONCE) {
        for answer in join_all(some.iter().map(|key| look(key))).await {
            let Some(answer) = answer else { return found };
            found.push(answer);
        }
    }
    found
}

/// The reply when a client's time-out is over.
fn null(proto: Proto) -> Bytes {
    Bytes::from_static(match proto {
        Proto::Resp2 => b"*-1\r\n",
        Proto::Resp3 => b"_\r\n",
    })
}
