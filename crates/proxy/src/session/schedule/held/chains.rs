//! Runs the portions of a held group.
//!
//! Plain commands first go in a script that all clients of the worker share, and the single scripts of a participant in one request. The
//! portions that these leave out, and all others, go as chains.

use futures::future::{OptionFuture, join, join_all};
use futures::{StreamExt as _, stream};
use smallvec::SmallVec;
use weft_metrics::Counter;
use weft_settings::ways::Optimization;
use weft_shards::upstream::reply_room::ReplyRoom as _;
use weft_txn::ExecError;
use weft_txn::chain::{self, ChainKind, Form, LINKS_MAX, held};

use super::Group;
use super::locks::Claimed;
use crate::execute::script::call::ScriptCall;
use crate::execute::script::chain::Chained;
use crate::session::schedule::job::Replies;

/// A *link* is the number of a portion at its site.
type Links = SmallVec<usize, 12>;

impl Group<'_> {
    /// Runs the portions of all `sites` under their locks.
    pub(super) async fn run_chains(&self, sites: &[Claimed<'_>]) {
        let commands: usize = sites.iter().flat_map(|site| &site.portions).map(|portion| portion.commands.len()).sum();
        self.executor.services.counts.add(Counter::LockedForOrder, commands as u64);
        join_all(sites.iter().map(|site| self.run_site(site))).await;
    }

    async fn run_site(&self, site: &Claimed<'_>) {
        let portions = &site.portions;
        // The plain commands of a participant keep their order by going together.
        let unfit = portions.iter().filter(|portion| portion.component.is_none() && !portion.is_plain);
        let unfit_places = Vec::from_iter(unfit.map(|portion| portion.place));
        let is_shared = |link: &usize| portions[*link].is_plain && !unfit_places.contains(&portions[*link].place);
        let (shared, own): (Links, Links) = (0..portions.len()).partition(is_shared);
        // The future is large, and most pipelines do without it.
        let own = OptionFuture::from((!own.is_empty()).then(|| Box::pin(self.run_own(site, own))));
        join(self.run_shared(site, shared), own).await;
    }

    /// Runs `links` in the script that all clients share.
    async fn run_shared(&self, site: &Claimed<'_>, links: Links) {
        let commands = links.iter().map(|link| (*link, &site.portions[*link].commands[..]));
        let replies = match site.claim.run(commands, self.releases.get()).await {
            Ok(replies) => replies,
            Err(error) => return self.fail(site, &links, &error),
        };
        let mut left_out = Vec::new();
        for (link, replies) in links.into_iter().zip(replies) {
            match replies {
                Some(replies) => self.conclude(site, link, Ok(replies)),
                None => left_out.push(link),
            }
        }
        // The script may have stopped for the size of their replies. So the first goes alone, and the replies decide how many follow.
        let mut rest = &left_out[..];
        let mut count = 1;
        while let Some(next) = rest.split_off(..count.min(rest.len())).filter(|next| !next.is_empty()) {
            Box::pin(self.run_own(site, next.into())).await;
            count = self.results.fitting_count().min(GROWTH * count);
        }
    }

    /// Runs `links` in requests of this client alone.
    async fn run_own(&self, site: &Claimed<'_>, mut links: Links) {
        let name = |link: &usize| (site.portions[*link].place, site.portions[*link].component);
        links.sort_by_key(name);
        let may_share = Optimization::Chains.is_allowed() && Optimization::SharedHolds.is_allowed();
        let mut scripts = Vec::new();
        let mut chains = Vec::new();
        for chain in links.chunk_by(|one, next| name(one) == name(next)) {
            match chain {
                [link] if may_share && self.call(site, *link).is_some_and(|call| held::is_script(&call.link)) => scripts.push(*link),
                chain => chains.push(self.run_chain(site, chain)),
            }
        }
        let by_place = scripts.chunk_by(|one, next| site.portions[*one].place == site.portions[*next].place);
        let scripts = by_place.flat_map(|links| links.chunks(LINKS_MAX)).map(|links| self.run_scripts(site, links));
        join(join_all(chains), join_all(scripts)).await;
    }

    /// Runs `links` that are scripts of one participant, and have no key in common.
    async fn run_scripts(&self, site: &Claimed<'_>, links: &[usize]) {
        let calls = Vec::from_iter(links.iter().filter_map(|link| self.call(site, *link)));
        let round_trip = self.executor.run_held(&calls, site.claim.tid());
        let mut replies = match self.results.in_turn(site.portions[links[0]].job, false, round_trip).await {
            Ok(replies) => replies.into_iter(),
            Err(error) => return self.fail(site, links, &error),
        };
        let mut left_out = Vec::new();
        for link in links {
            match replies.next().flatten() {
                Some(reply) => self.conclude(site, *link, Ok([reply].into())),
                None => left_out.push(Box::pin(self.run_chain(site, std::slice::from_ref(link)))),
            }
        }
        stream::iter(left_out).for_each_concurrent(self.results.fitting_count(), |chain| chain).await;
    }

    /// Runs `links` of one participant as a chain.
    async fn run_chain(&self, site: &Claimed<'_>, links: &[usize]) {
        self.send_chain(site, links).await;
        for link in links {
            self.end(site, *link);
        }
    }

    /// Sends `links`, until all have a result or one cannot run under the hold.
    async fn send_chain(&self, site: &Claimed<'_>, links: &[usize]) {
        let portions = Vec::from_iter(links.iter().map(|link| &site.portions[*link]));
        let chain = Vec::from_iter(portions.iter().map(|one| self.jobs[one.job].link_of(one.commands.iter().copied().cloned())));
        let mut next = 0;
        let mut form = Form::Digest;
        let mut has_large_reads = false;
        while next < chain.len() {
            let rest = &chain[next..];
            let count = if form == Form::Bare || has_large_reads { 1 } else { chain::reach(rest.iter().map(Chained::link)) };
            let only_reads = !rest[..count].iter().any(|link| link.link().writes());
            let may_drop = only_reads && !has_large_reads && !self.share.is_for_reads();
            let sent = Box::pin(self.executor.advance(&rest[..count], ChainKind::Held(site.claim.tid()), form));
            let round_trip = async { if may_drop { self.share.try_reads(count, sent).await } else { Some(sent.await) } };
            // The keys stay locked, so reads whose replies were dropped can go again, one at a time.
            let Some(result) = self.results.in_turn(portions[next].job, has_large_reads, round_trip).await else {
                has_large_reads = true;
                continue;
            };
            match result {
                Ok(ran) => {
                    for (result, messages) in ran.results.into_iter().zip(ran.messages) {
                        self.results.note_messages(portions[next].job, messages);
                        self.results.note_portion(portions[next], result.map(Replies::from).map_err(ExecError::Unmet));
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
                // The replies together may have passed the server's output limit.
                Err(ExecError::Unreachable) if only_reads && count > 1 => has_large_reads = true,
                Err(error @ ExecError::Unreachable) if !self.executor.services.engine.shards.is_well(site.claim.site().0) => {
                    return self.fail(site, &links[next..], &error);
                }
                Err(error) => {
                    self.fail(site, &links[next..next + count], &error);
                    next += count;
                }
            }
        }
    }

    fn call(&self, site: &Claimed<'_>, link: usize) -> Option<&ScriptCall> {
        self.jobs[site.portions[link].job].call.as_deref()
    }

    fn fail(&self, site: &Claimed<'_>, links: &[usize], error: &ExecError) {
        for link in links {
            site.claim.note_lost_reply(*link);
            self.conclude(site, *link, Err(error.clone()));
        }
    }

    fn conclude(&self, site: &Claimed<'_>, link: usize, result: Result<Replies, ExecError>) {
        self.results.note_portion(&site.portions[link], result);
        self.end(site, link);
    }

    fn end(&self, site: &Claimed<'_>, link: usize) {
        site.portions[link].has_ended.set(true);
        if self.releases.get() {
            site.claim.release(link);
        }
    }

    /// Releases the locks of the portions that have ended, and lets the others release theirs when they end.
    pub(super) fn begin_releasing(&self, sites: &[Claimed<'_>]) {
        self.releases.set(true);
        for Claimed { portions, claim } in sites {
            for link in (0..portions.len()).filter(|link| portions[*link].has_ended.get()) {
                claim.release(link);
            }
        }
    }
}

/// While their replies are small, each portion that was left out lets so many follow.
const GROWTH: usize = 8;
