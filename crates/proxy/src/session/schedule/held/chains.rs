//! Runs the chains of a held group.
//!
//! Plain commands first go in a script that all clients of the worker share, and the single scripts of a participant in one request. The
//! links that these leave out, and all other chains, are sent chain by chain.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::{join, join_all};
use futures::{StreamExt as _, stream};
use weft_metrics::Counter;
use weft_settings::ways::Optimization;
use weft_shards::upstream::reply_room::ReplyRoom as _;
use weft_txn::ExecError;
use weft_txn::chain::{self, ChainKind, Form, LINKS_MAX, held};
use weft_txn::hold::shared::Claim;

use super::layout::Chain;
use super::results::Results;
use crate::execute::Executor;
use crate::execute::script::chain::Chained;
use crate::session::pace::REPLY_BYTES_MAX;
use crate::session::schedule::job::Replies;
use crate::session::schedule::share::Share;

/// Runs chains under their locks.
pub(super) struct Chains<'a> {
    pub(super) executor: &'a Executor,
    pub(super) results: &'a Results<'a>,
    pub(super) share: &'a Share,
    /// Each chain releases its locks when it has ended.
    pub(super) releases: Cell<bool>,
}

/// A chain, and the claim to its locks.
pub(super) type Claimed<'a> = (Chain<'a>, Claim);

impl Chains<'_> {
    pub(super) async fn run(&self, chains: &[Claimed<'_>]) {
        let commands: usize = chains.iter().flat_map(|(chain, _)| &chain.portions).map(|portion| portion.positions.len()).sum();
        self.executor.services.counts.add(Counter::LockedForOrder, commands as u64);
        let may_share = Optimization::Chains.is_allowed() && Optimization::SharedHolds.is_allowed();
        let mut scripts: BTreeMap<_, Vec<&Claimed<'_>>> = BTreeMap::new();
        let mut others = Vec::with_capacity(chains.len());
        for claimed @ (chain, claim) in chains {
            if may_share && chain.links.len() == 1 && held::is_script(chain.links[0].link()) {
                scripts.entry((chain.place, claim.tid())).or_default().push(claimed);
            } else {
                others.push(self.run_commands(claimed));
            }
        }
        let mut scripts = Vec::from_iter(scripts.values().flat_map(|chains| chains.chunks(LINKS_MAX)));
        scripts.sort_unstable_by_key(|chains| chains[0].0.portions[0].job);
        let scripts = scripts.into_iter().map(|chains| Box::pin(self.run_scripts(chains)));
        join(join_all(others), join_all(scripts)).await;
    }

    async fn run_commands(&self, claimed @ (chain, claim): &Claimed<'_>) {
        let mut replies = match claim.run(chain.links.iter().map(Chained::link), self.releases.get()).await {
            Ok(replies) => replies.into_iter(),
            Err(error) => return self.fail(claimed, &error),
        };
        for (number, portion) in chain.portions.iter().enumerate() {
            if replies.len() < portion.positions.len() {
                return Box::pin(self.run_rest(claimed, number)).await;
            }
            self.results.note(portion, Ok(replies.by_ref().take(portion.positions.len()).collect()));
        }
        self.end(claimed);
    }

    /// Runs `chains` of one script each.
    async fn run_scripts(&self, chains: &[&Claimed<'_>]) {
        let (first, claim) = chains[0];
        let calls = Vec::from_iter(chains.iter().filter_map(|(chain, _)| chain.links[0].call()));
        let round_trip = self.executor.run_held(&calls, claim.tid());
        let mut replies = match self.results.in_turn(first.portions[0].job, false, round_trip).await {
            Ok(replies) => replies.into_iter(),
            Err(error) => return chains.iter().for_each(|claimed| self.fail(claimed, &error)),
        };
        let largest = replies.as_slice().iter().flatten().map(Bytes::len).fold(1, usize::max);
        let mut left_out = Vec::new();
        for claimed @ (chain, _) in chains {
            match replies.next().flatten() {
                Some(reply) => {
                    self.results.note(&chain.portions[0], Ok([reply].into()));
                    self.end(claimed);
                }
                None => left_out.push(self.run_rest(claimed, 0)),
            }
        }
        // Their replies may be like the largest so far, so that limits how many run at once.
        stream::iter(left_out).for_each_concurrent((REPLY_BYTES_MAX / largest).max(1), |chain| chain).await;
    }

    fn fail(&self, claimed @ (chain, claim): &Claimed<'_>, error: &ExecError) {
        claim.note_lost_reply();
        for portion in &chain.portions {
            self.results.note(portion, Err(error.clone()));
        }
        self.end(claimed);
    }

    /// Releases the locks of the `chains` that have ended, and lets the others release theirs when they end.
    pub(super) fn begin_releasing(&self, chains: &[Claimed<'_>]) {
        self.releases.set(true);
        for claimed in chains.iter().filter(|(chain, _)| chain.has_ended.get()) {
            self.end(claimed);
        }
    }

    fn end(&self, (chain, claim): &Claimed<'_>) {
        chain.has_ended.set(true);
        if self.releases.get() {
            claim.release_behind(0);
        }
    }

    /// Runs a chain by itself, from its link `next` on.
    async fn run_rest(&self, claimed: &Claimed<'_>, next: usize) {
        self.run_chain(claimed, next).await;
        self.end(claimed);
    }

    /// Sends `chain` from its link `next` on, until all links have a result or one cannot run under the hold.
    async fn run_chain(&self, (chain, claim): &Claimed<'_>, mut next: usize) {
        let mut form = Form::Digest;
        let mut has_large_reads = false;
        while next < chain.links.len() {
            let rest = &chain.links[next..];
            let count = if form == Form::Bare || has_large_reads { 1 } else { chain::reach(rest.iter().map(Chained::link)) };
            let may_drop = !has_large_reads && !self.share.is_for_reads() && !rest[..count].iter().any(|link| link.link().writes());
            let sent = Box::pin(self.executor.advance(&rest[..count], ChainKind::Held(claim.tid()), form));
            let round_trip = async { if may_drop { self.share.try_reads(count, sent).await } else { Some(sent.await) } };
            // The keys stay locked, so reads whose replies were dropped can go again, one at a time.
            let Some(result) = self.results.in_turn(chain.portions[next].job, has_large_reads, round_trip).await else {
                has_large_reads = true;
                continue;
            };
            match result {
                Ok(ran) => {
                    for (result, messages) in ran.results.into_iter().zip(ran.messages) {
                        self.results.note_messages(&chain.portions[next], messages);
                        self.results.note(&chain.portions[next], result.map(Replies::from).map_err(ExecError::Unmet));
                        next += 1;
                    }
                    // The script used a key that the analysis had not predicted.
                    if ran.strayed.is_some() {
                        return;
                    }
                }
                Err(ExecError::LockWait) => return,
                // The server may refuse one link only, or only the MULTI around them.
                Err(ExecError::Refused(_)) if form != Form::Bare => form = Form::Bare,
                Err(error) => {
                    claim.note_lost_reply();
                    for portion in &chain.portions[next..next + count] {
                        self.results.note(portion, Err(error.clone()));
                    }
                    next += count;
                }
            }
        }
    }
}
