//! Runs the chains that a held group has at one shard.
//!
//! Chains of plain commands first share one request, and so do the single scripts of a participant. The links that these leave out, and
//! all other chains, are sent chain by chain.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::{join_all, join3};
use futures::{StreamExt as _, stream};
use weft_routing::route::Place;
use weft_settings::ways::Optimization;
use weft_shards::upstream::reply_room::ReplyRoom as _;
use weft_txn::chain::{self, ChainKind, Form, LINKS_MAX, held};
use weft_txn::{ExecError, TxnId};

use super::layout::Chain;
use super::results::Results;
use crate::execute::Executor;
use crate::execute::script::chain::Chained;
use crate::session::pace::REPLY_BYTES_MAX;
use crate::session::schedule::share::Share;

/// A shard at which `holder` holds the keys of a group's chains.
pub(super) struct HeldShard<'a> {
    pub(super) executor: &'a Executor,
    pub(super) results: &'a Results<'a>,
    pub(super) share: &'a Share,
    pub(super) holder: TxnId,
}

impl HeldShard<'_> {
    pub(super) async fn run(&self, chains: &[Chain<'_>]) {
        let may_share = Optimization::Chains.is_allowed() && Optimization::MergedChains.is_allowed();
        let mut commands = Vec::new();
        let mut scripts: BTreeMap<Place, Vec<&Chain<'_>>> = BTreeMap::new();
        let mut others = Vec::new();
        for chain in chains {
            if may_share && chain.links.len() == 1 && held::is_script(chain.links[0].link()) {
                scripts.entry(chain.place).or_default().push(chain);
            } else if may_share && chain.links.iter().all(|link| held::is_commands(link.link(), self.executor.proto)) {
                commands.push(chain);
            } else {
                others.push(self.run_chain(chain, 0));
            }
        }
        let mut scripts = Vec::from_iter(scripts.values().flat_map(|chains| chains.chunks(LINKS_MAX)));
        scripts.sort_unstable_by_key(|chains| chains[0].portions[0].job);
        let scripts = scripts.into_iter().map(|chains| self.run_scripts(chains));
        let commands = commands.chunks(LINKS_MAX).map(|chains| self.run_commands(chains));
        join3(join_all(commands), join_all(scripts), join_all(others)).await;
    }

    async fn run_commands(&self, chains: &[&Chain<'_>]) {
        let links = Vec::from_iter(chains.iter().map(|chain| Vec::from_iter(chain.links.iter().map(Chained::link))));
        let round_trip = held::run_commands(&self.executor.services.engine.shards, &links, self.holder, self.executor.proto);
        let mut replies = match self.results.in_turn(chains[0].portions[0].job, false, Box::pin(round_trip)).await {
            Ok(replies) => replies.into_iter(),
            Err(error) => return self.fail(chains, &error),
        };
        let largest = replies.as_slice().iter().map(Bytes::len).fold(1, usize::max);
        let mut left_out = Vec::new();
        for chain in chains {
            for (number, portion) in chain.portions.iter().enumerate() {
                if replies.len() < portion.positions.len() {
                    left_out.push(self.run_chain(chain, number));
                    break;
                }
                self.results.note(portion, Ok(replies.by_ref().take(portion.positions.len()).collect()));
            }
        }
        run_left_out(left_out, largest).await;
    }

    /// Runs `chains` of one script each.
    async fn run_scripts(&self, chains: &[&Chain<'_>]) {
        let calls = Vec::from_iter(chains.iter().filter_map(|chain| chain.links[0].call()));
        let round_trip = self.executor.run_held(&calls, self.holder);
        let mut replies = match self.results.in_turn(chains[0].portions[0].job, false, Box::pin(round_trip)).await {
            Ok(replies) => replies.into_iter(),
            Err(error) => return self.fail(chains, &error),
        };
        let largest = replies.as_slice().iter().flatten().map(Bytes::len).fold(1, usize::max);
        let mut left_out = Vec::new();
        for chain in chains {
            match replies.next().flatten() {
                Some(reply) => self.results.note(&chain.portions[0], Ok(vec![reply])),
                None => left_out.push(self.run_chain(chain, 0)),
            }
        }
        run_left_out(left_out, largest).await;
    }

    fn fail(&self, chains: &[&Chain<'_>], error: &ExecError) {
        for portion in chains.iter().flat_map(|chain| &chain.portions) {
            self.results.note(portion, Err(error.clone()));
        }
    }

    /// Sends `chain` from its link `next` on, until all links have a result or one cannot run under the hold.
    async fn run_chain(&self, chain: &Chain<'_>, mut next: usize) {
        let mut form = Form::Digest;
        let mut has_large_reads = false;
        while next < chain.links.len() {
            let rest = &chain.links[next..];
            let count = if form == Form::Bare || has_large_reads { 1 } else { chain::reach(rest.iter().map(Chained::link)) };
            let may_drop = !has_large_reads && !self.share.is_for_reads() && !rest[..count].iter().any(|link| link.link().writes());
            let sent = Box::pin(self.executor.advance(&rest[..count], ChainKind::Held(self.holder), form));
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
                        self.results.note(&chain.portions[next], result.map_err(ExecError::Unmet));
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
                    for portion in &chain.portions[next..next + count] {
                        self.results.note(portion, Err(error.clone()));
                    }
                    next += count;
                }
            }
        }
    }
}

/// Runs the `chains` that a common request has left out. Their replies may be like its `largest`, so that limits how many run at once.
async fn run_left_out(chains: Vec<impl Future<Output = ()>>, largest: usize) {
    if !chains.is_empty() {
        stream::iter(chains).for_each_concurrent((REPLY_BYTES_MAX / largest).max(1), |chain| chain).await;
    }
}
