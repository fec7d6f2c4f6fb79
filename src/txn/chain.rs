//! Chains: requests of one client for one participant, in their order and in one round trip, without locks (protocol §7).
//!
//! No script can call a client's script. So each *link* of a chain is a call of its own, inside a guard that checks its locks. A link may
//! not run: a key is locked, the server lacks the script, or the sandbox stops it. Then no later link may run either. So each link that
//! writes passes a *baton* on when it has ended, and the later ones run only with that. The baton is a key that exists only inside the
//! chain's MULTI.
//!
//! **Guarantee:** the links that have run are the first ones. The others have changed nothing.

mod flight;
mod guarded;

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use self::flight::{Course, Flight};
pub use self::guarded::Guarded;
use crate::metrics::Counter;
use crate::resp::{EXEC, MULTI, Proto};
use crate::route::Routed;
use crate::topology::{OutputLimit, Tenure};
use crate::txn::one_phase::{lost, native_replies, refused};
use crate::txn::outcome::ExecError;
use crate::txn::protocol::path::is_redirect;
use crate::txn::protocol::{TxnId, part};
use crate::txn::shards::target::{Attempt, Redirect, Target};
use crate::txn::wait::Waits;
use crate::upstream::{call, call_dedicated, call_written, needs_own_conn, overflow};
use crate::ways::Optimization;

/// What one request does at one participant.
pub struct Link {
    commands: Vec<Routed>,
    script: Option<Arc<Guarded>>,
    writes: bool,
}

impl Link {
    /// `commands` with keys. If one of them writes, all replies must survive Lua.
    pub fn of_commands(commands: Vec<Routed>) -> Self {
        Self { writes: commands.iter().any(Routed::writes), commands, script: None }
    }

    /// The `call` of a client's script with keys, and the command that fetches its `notes`.
    pub fn of_script(script: Arc<Guarded>, call: Routed, notes: Option<Routed>, writes: bool) -> Self {
        Self { commands: [call].into_iter().chain(notes).collect(), script: Some(script), writes }
    }

    /// Its commands, each of which gets a reply.
    pub fn commands(&self) -> &[Routed] {
        &self.commands
    }

    /// Whether it may change data.
    pub fn writes(&self) -> bool {
        self.writes
    }
}

/// How a chain is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// In a MULTI, with its scripts by their digests.
    Digest,
    /// The same, with the text of the first one.
    Text,
    /// One link without MULTI, in which a server with a full memory or disk refuses more than outside.
    Bare,
}

/// The terms of one chain.
#[derive(Clone, Copy)]
pub struct ChainTerms {
    /// The transaction that holds all of its keys.
    pub holder: Option<TxnId>,
    /// The client's protocol version.
    pub proto: Proto,
    /// How it is sent.
    pub form: Form,
    /// A long script may block the shared connection, on which the server could not answer `BUSY`.
    pub needs_own_conn: bool,
}

/// How many of `links` fit in one chain. A script that only reads cannot pass the baton, so no write may follow it.
pub fn reach<'a>(links: impl Iterator<Item = &'a Link>) -> usize {
    let mut is_closed = false;
    let fits = |link: &&Link| {
        is_closed |= link.script.is_some() && !link.writes;
        !(is_closed && link.writes)
    };
    let links_max = if Optimization::Chains.is_allowed() { LINKS_MAX } else { 1 };
    links.take(links_max).take_while(fits).count()
}

/// Sends `links` until the first has run. Returns the replies of those that have, or none if the server lacks the first one's script.
pub(super) async fn advance(waits: &Waits, links: &[&Link], terms: ChainTerms) -> Result<Vec<Vec<Bytes>>, ExecError> {
    assert!(!links.is_empty() && reach(links.iter().copied()) == links.len(), "the links fit in one chain");
    assert!(terms.form != Form::Bare || links.len() == 1 && terms.holder.is_some(), "without MULTI, only locks keep a link atomic");
    let (map, place, ChainTerms { holder, proto, form, .. }) = (waits.shards.upstreams.map(), links[0].commands[0].place, terms);
    let participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
    let db = map.is_one_server().then_some(place.db);
    let flight = Flight::of(links, &Course { participant, affinity: map.affinity(), holder, db, proto, form });
    // What one shard lacks, the others probably lack too. They get it now, so that no later call pays for finding that out.
    if let Some(load) = flight.first_script().filter(|_| form == Form::Text).and_then(Guarded::load_if_due) {
        let others = map.ids().filter(|shard| *shard != place.shard && waits.shards.is_well(*shard));
        for node in others.filter_map(|shard| waits.shards.upstreams.primary(shard)) {
            drop(call_written(&node.chains(place.db, proto), 3, |out| out.extend([&MULTI[..], load.bytes(), &EXEC].concat())));
        }
    }
    let writes = links.iter().any(|link| link.writes);
    let attempt = async |target: Target| match send(&target, &flight, terms, writes).await {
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
    waits.shards.counts.add(Counter::WayChain, u64::from(ran.len() > 1));
    Ok(ran)
}

async fn send(target: &Target, flight: &Flight<'_>, terms: ChainTerms, writes: bool) -> Attempt<Vec<Vec<Bytes>>> {
    let (node, db, is_bare) = (target.node(), target.place.db, terms.form == Form::Bare);
    // A replica refuses the check of its role, and with that the whole MULTI.
    let queued = node.role_check().filter(|_| !is_bare).into_iter().chain(&flight.requests).map(|request| request.bytes().clone());
    let [multi, exec] = [&MULTI, &EXEC].map(|word| (!is_bare).then(|| word.clone()));
    let requests = Vec::from_iter(multi.into_iter().chain(queued).chain(exec));
    let replies = match terms.needs_own_conn || is_bare || needs_own_conn(&requests) || overflow::limit() == OutputLimit::Tight {
        true => Box::pin(call_dedicated(node, db, terms.proto, &requests, &mut None)).await,
        false => call(&node.chains(db, terms.proto), &requests).await,
    };
    let replies = match replies {
        Ok(replies) => replies,
        Err(error) => return lost(error, writes),
    };
    if is_bare {
        return replies.iter().find(|reply| !writes && is_redirect(reply)).map_or_else(|| flight.read(&replies), |to| refused(to.clone()));
    }
    match native_replies(&replies, flight.requests.len()) {
        Attempt::Done(replies) => flight.read(&replies),
        Attempt::Redirected(redirect) => {
            node.tenure().into_iter().for_each(Tenure::doubt);
            Attempt::Redirected(redirect)
        }
        failed => failed.map(|_| Vec::new()),
    }
}

/// The end of each call of a client's script in a chain. By that MONITOR tells it from weft's own, which name internal keys too.
pub const CLIENT_MARK: &str = ":__weft:client";

/// Other clients of the shard wait until a chain has ended.
const LINKS_MAX: usize = 64;
