//! Chains: requests of one client for one participant, in their order and in one round trip, without locks (protocol §7).
//!
//! No script can call a client's script. So each *link* of a chain is a call of its own, inside a guard that checks its locks. A link may
//! not run: a key is locked, the server lacks the script, or the sandbox stops it. Then no later link may run either. So each link that
//! writes passes a *baton* on when it has ended, and the later ones run only with that. The baton is a key that exists only inside the
//! chain's MULTI, unless it is a [lasting one](LastingBaton). The links share one reply and its time-out, so a link that is slow, or has a
//! large reply, keeps the baton too.
//!
//! If weft has no memory for that reply, the writes in it lose theirs. So a read that may be large runs beside writes only in weft's own
//! script, which withholds a large reply and ends the chain there. Any other such read goes in a chain without writes.
//!
//! Since Redis 7.2, a server stops its clock during a MULTI. So a script that may read the clock is always the first link of its chain.
//!
//! **Guarantee:** the links that have run are the first ones. The others have changed nothing. Of a
//! [transaction](ChainKind::Transaction), all links run or none does.

mod flight;
mod guarded;
pub mod held;
mod lasting;
mod requests;
mod single;
mod step;

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;
use weft_metrics::Counter;
use weft_redis::command::is_unbounded_read;
use weft_redis::resp::{EXEC, MULTI, Proto, Request};
use weft_routing::primary_term::PrimaryTerm;
use weft_routing::route::{Place, Routed};
use weft_settings::ways::Optimization;
use weft_shards::topology::OutputLimit;
use weft_shards::upstream::{Node, UpstreamError, call, call_dedicated, call_written, needs_own_conn, overflow};

use self::flight::Flight;
pub use self::guarded::Guarded;
use self::guarded::Stop;
pub use self::lasting::{Handover, LastingBaton};
pub use self::single::SingleCall;
use crate::one_phase::{lost, native_replies, refused};
use crate::outcome::ExecError;
use crate::protocol::{Condition, TxnId, Unmet, part};
use crate::shards::target::{Attempt, Redirect, Target};
use crate::wait::Waits;

/// What one request does at one participant.
pub struct Link {
    commands: SmallVec<Routed, 1>,
    conditions: Vec<Condition>,
    script: Option<Arc<Guarded>>,
    writes: bool,
    reads_clock: bool,
    /// How many of its first commands must run in Lua beside the writes of other links, so that the size of their replies is checked.
    /// `None` if that is impossible.
    checked_commands: Option<usize>,
}

/// The replies to the commands of a link that has had its turn, unless one of its conditions was unmet.
pub type LinkResult = Result<Vec<Bytes>, Unmet>;

impl Link {
    /// `commands` with keys, which a chain [can carry](can_carry) with these `conditions`.
    pub fn of_commands(commands: impl IntoIterator<Item = Routed>, conditions: Vec<Condition>) -> Self {
        let commands = SmallVec::from_iter(commands);
        let writes = commands.iter().any(Routed::writes);
        let count = commands.iter().rposition(|command| is_unbounded_read(command.spec)).map_or(0, |last| last + 1);
        // Under a tight output limit, a server may close the connection even for replies that the script lets pass.
        let may_overflow = count > 0 && !writes && overflow::limit() == OutputLimit::Tight;
        let can_check = !may_overflow && commands[..count].iter().all(part::is_reply_always_restorable);
        Self { commands, conditions, script: None, writes, reads_clock: false, checked_commands: can_check.then_some(count) }
    }

    /// The `call` of a client's script, and the command that fetches its `notes`.
    pub fn of_script(script: Arc<Guarded>, call: Routed, notes: Option<Routed>, writes: bool, reads_clock: bool) -> Self {
        Self {
            commands: [call].into_iter().chain(notes).collect(),
            conditions: Vec::new(),
            script: Some(script),
            writes,
            reads_clock,
            checked_commands: writes.then_some(0),
        }
    }

    /// Its commands, each of which gets a reply.
    pub fn commands(&self) -> &[Routed] {
        &self.commands
    }

    /// What must hold before its commands.
    pub fn conditions(&self) -> &[Condition] {
        &self.conditions
    }

    /// Whether it may change data.
    pub fn writes(&self) -> bool {
        self.writes
    }

    /// Whether it is a client's script.
    pub fn is_script(&self) -> bool {
        self.script.is_some()
    }

    /// Whether it is a script that may read the server's clock.
    pub fn reads_clock(&self) -> bool {
        self.reads_clock
    }
}

/// How a chain is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// In a MULTI, with its scripts by their digests.
    Digest,
    /// The same, with the texts that are needed for any progress.
    Text,
    /// As `Text`, after the server has lacked a script. The other shards probably lack it too, so they get it at the same time.
    Reload,
    /// One link by its text, without MULTI, in which a server with a full memory or disk refuses more than outside.
    Bare,
}

/// What the links of a chain are to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainKind {
    /// Requests that only keep their order.
    Pipeline,
    /// The same, in one of several chains that are under way together.
    Continued(Handover),
    /// The same, while this transaction holds all of their keys.
    Held(TxnId),
    /// The commands of one EXEC. If there are several and one writes, no script may have the flag `no-writes`: each has to pass the baton.
    Transaction,
}

impl ChainKind {
    fn holder(self) -> Option<TxnId> {
        match self {
            Self::Held(tid) => Some(tid),
            Self::Pipeline | Self::Continued(_) | Self::Transaction => None,
        }
    }

    fn handover(self) -> Option<Handover> {
        if let Self::Continued(handover) = self { Some(handover) } else { None }
    }

    /// Whether it is sent before an earlier chain is answered. Then it gets one try, since it cannot tell a lock from a missing baton.
    pub fn follows(self) -> bool {
        self.handover().is_some_and(Handover::follows)
    }
}

/// The terms of one chain.
#[derive(Clone, Copy)]
pub struct ChainTerms {
    /// What its links are to each other.
    pub kind: ChainKind,
    /// The client's protocol version.
    pub proto: Proto,
    /// How it is sent.
    pub form: Form,
    /// A long script may block the shared connection, on which the server could not answer `BUSY`.
    pub needs_own_conn: bool,
    /// A script may write any key of another database of a single server. So each guard also checks the wildcards there.
    pub selects: bool,
}

/// Whether plain `commands` can be a link. Only a script can wait for the baton, so all up to the last write run in Lua.
pub fn can_carry<'a>(commands: impl Iterator<Item = &'a Routed> + Clone, conditions: &[Condition], proto: Proto) -> bool {
    if !commands.clone().any(Routed::writes) {
        return conditions.is_empty();
    }
    let mut rest = commands.skip_while(|command| part::reply_survives_lua(command, proto));
    // The rest runs in Lua too if there are conditions or the server refuses MULTI, as it would outside a chain.
    rest.all(|command| {
        let survives_lua = part::reply_survives_lua(command, proto);
        if conditions.is_empty() {
            !command.writes() && (survives_lua || part::is_reply_restorable(command))
        } else {
            survives_lua || part::is_reply_always_restorable(command)
        }
    })
}

/// How many of `links` fit in one chain. A link with a read whose size cannot be checked shares no chain with another link that writes.
/// That includes a read-only script, which could not pass the baton either.
pub fn reach<'a>(links: impl Iterator<Item = &'a Link>) -> usize {
    let links_max = if Optimization::Chains.is_allowed() { LINKS_MAX } else { 1 };
    let mut count = 0;
    let mut has_write = false;
    let mut has_unchecked = false;
    for link in links.take(links_max) {
        let is_unchecked = link.checked_commands.is_none();
        let may_lose_replies = has_write && is_unchecked || has_unchecked && link.writes;
        if may_lose_replies || link.reads_clock && count > 0 {
            break;
        }
        has_write |= link.writes;
        has_unchecked |= is_unchecked;
        count += 1;
    }
    count
}

/// Sends `links` until the first has run. Returns the replies of those that have, or none if the server lacks the first one's script.
///
/// A chain that [follows](ChainKind::follows) another fails with [`ExecError::LockWait`] instead of waiting. Several held reads fail with
/// [`ExecError::Unreachable`] at once if their server may have closed the connection for its output limit.
pub async fn advance(waits: &Waits, links: &[&Link], terms: ChainTerms) -> Result<Vec<LinkResult>, ExecError> {
    assert!(terms.kind == ChainKind::Transaction || reach(links.iter().copied()) == links.len(), "the links fit in one chain");
    assert!(terms.kind.handover().is_none() || links.iter().all(|link| link.is_script() && link.writes), "each link passes the baton");
    let holder = terms.kind.holder();
    let is_atomic_alone = links.len() == 1 && (holder.is_some() || links[0].script.is_some());
    assert!(terms.form != Form::Bare || is_atomic_alone, "without MULTI, only locks or a script keep a link atomic");
    let flight = Flight::of(links, terms, &waits.shards.upstreams.map()).ok_or(ExecError::Unreachable)?;
    if terms.form != Form::Bare {
        waits.shards.refuse_without_multi(&flight.first().participant)?;
    }
    if terms.form == Form::Reload {
        load_elsewhere(waits, flight.requests.texts(), links[0].commands[0].place, terms.proto);
    }
    let writes = links.iter().any(|link| link.writes);
    let attempt = async |target: Target| match send(&target, &flight, terms, writes).await {
        Attempt::Locked(_) | Attempt::Redirected(_) if terms.kind.follows() => Attempt::Failed(ExecError::LockWait),
        // `persist` would wait for the holder's own latches.
        Attempt::Locked(_) if holder.is_some() => Attempt::Done(None),
        // The importing node would refuse too, because it lacks the baton or the locks.
        Attempt::Redirected(Redirect::Ask(_)) => Attempt::Redirected(Redirect::TryAgain),
        attempt => attempt.map(Some),
    };
    let mut deadline = None;
    let ran = loop {
        if let Some(ran) = waits.persist(flight.first(), &attempt).await? {
            break ran;
        }
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + waits.shards.config.lock_wait_timeout);
        Box::pin(waits.wait_for_watchers(flight.first(), deadline)).await?;
    };
    let Some(ran) = ran else { return Box::pin(advance(waits, &links[..1], terms)).await };
    waits.shards.counts.add(Counter::WayChain, u64::from(ran.len() > 1 && terms.kind != ChainKind::Transaction));
    Ok(ran)
}

/// Sends `scripts` to all shards but that of `place`, and waits for none.
fn load_elsewhere(waits: &Waits, scripts: &[&Guarded], place: Place, proto: Proto) {
    let map = waits.shards.upstreams.map();
    for load in scripts.iter().filter_map(|script| script.load_if_due()) {
        let others = map.ids().filter(|shard| *shard != place.shard && waits.shards.is_well(*shard));
        for node in others.filter_map(|shard| waits.shards.upstreams.primary(shard)) {
            send_load(&node, &load, place, proto);
        }
    }
}

/// Sends the request that loads a script, and does not wait for the reply.
fn send_load(node: &Node, load: &Request, place: Place, proto: Proto) {
    drop(call_written(&node.chains(place.db, proto), 3, |out| out.extend([&MULTI[..], load.bytes(), &EXEC].concat())));
}

/// Makes one round trip. Its result is `None` if the reply to the first link was [withheld](Stop::Withheld).
async fn send(target: &Target, flight: &Flight<'_>, terms: ChainTerms, writes: bool) -> Attempt<Option<Vec<LinkResult>>> {
    let node = target.node();
    let is_bare = terms.form == Form::Bare;
    let mut requests = Vec::with_capacity(flight.requests.all().len() + 3);
    if !is_bare {
        requests.push(MULTI.clone());
        // A replica refuses the check of its role, and with that the whole MULTI.
        requests.extend(node.role_check().map(|check| check.bytes().clone()));
    }
    requests.extend(flight.requests.all().iter().map(|request| request.bytes().clone()));
    if !is_bare {
        requests.push(EXEC.clone());
    }
    let is_dedicated = terms.needs_own_conn || is_bare || needs_own_conn(&requests) || overflow::limit() == OutputLimit::Tight;
    if is_dedicated && terms.kind.follows() {
        // It would take a connection from the pool, and might still arrive before the baton.
        return Attempt::Locked(None);
    }
    let replies = if is_dedicated {
        Box::pin(call_dedicated(node, target.place.db, terms.proto, &requests, &mut None)).await
    } else {
        call(&node.chains(target.place.db, terms.proto), &requests).await
    };
    let executed = match replies {
        Ok(replies) if is_bare => Attempt::Done(replies),
        Ok(replies) => native_replies(&replies, flight.requests.all().len()),
        Err(UpstreamError::MaybeApplied) if !writes && flight.is_divisible() && overflow::limit() != OutputLimit::None => {
            // The same links would pass the server's output limit again, so the caller has to send fewer.
            return Attempt::Failed(ExecError::Unreachable);
        }
        Err(error) => return lost(error, writes),
    };
    match executed {
        Attempt::Done(replies) => {
            if let Some(script) = flight.missing_script(&replies) {
                send_load(node, &script.load(), target.place, terms.proto);
            }
            flight.read(&replies).map(Some).map_or_else(stopped, Attempt::Done)
        }
        Attempt::Redirected(redirect) => {
            node.primary_term().into_iter().for_each(PrimaryTerm::doubt);
            Attempt::Redirected(redirect)
        }
        failed => failed.map(|_| None),
    }
}

/// The result of a chain whose first link has not run.
fn stopped(stop: Stop) -> Attempt<Option<Vec<LinkResult>>> {
    match stop {
        Stop::NoScript => Attempt::Done(Some(Vec::new())),
        Stop::Withheld => Attempt::Done(None),
        Stop::Blocked => Attempt::Locked(None),
        // It cannot wait for new locks: later requests of its client may have run elsewhere.
        Stop::HoldLost => Attempt::Failed(ExecError::LockWait),
        Stop::Redirected(redirect) => Attempt::Redirected(redirect),
        Stop::Refused(error) => refused(error),
        Stop::Unknown => Attempt::Failed(ExecError::OutcomeUnknown),
    }
}

/// A part of each call of a client's script in a chain. By that MONITOR tells it from weft's own, which name internal keys too.
pub const CLIENT_MARK: &str = ":__weft:client";

/// Other clients of the shard wait until a chain has ended.
pub const LINKS_MAX: usize = 64;
