//! Keeps this process from looking for keys by other affinity rules than those that have placed them.
//!
//! | the layout's rules are | a weft whose file has others |
//! |---|---|
//! | from the file of the first weft | is refused |
//! | from `--affinity` ([`Layout::rules_epoch`]) | follows the layout |
//! | absent, because version 0.3 has written it | is judged by the running wefts, and by a sample of the keys |
//!
//! Wrong rules at the shards would hide keys, and lock out the wefts with the right file. So [`Register::judge_rules`] alone decides
//! whether the rules of a file may be added to a layout. A weft that starts, `weft check`, a reshard and a migration all ask it.
//!
//! Where the layout has no rules, it depends on what a weft finds when it starts:
//!
//! | It finds that | It |
//! |---|---|
//! | keys were written without a rule of the file | exits |
//! | a running weft has other rules | exits |
//! | the same, but the keys show that this running weft lacks a rule | warns, serves, and stores no rules |
//! | other keys are misplaced, as when the file lacks a rule | warns, serves, and stores no rules |
//! | none of these holds | stores the rules |
//!
//! With `--accept-strays`, the weft starts in each case. It stores its rules unless that would lock out a running weft.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::{join_all, try_join_all};
use tokio::time::timeout;
use tracing::warn;
use weft_redis::client_list::{Client, clients};
use weft_settings::affinity::{self, Edit, Rule};
use weft_settings::node_addr::NodeAddr;

use super::{Disagreement, Register};
use crate::topology::facts::Unfit;
use crate::topology::inquiry::{AskError, patience};
use crate::topology::layout::{Head, KEY, Layout, Member, Sample, rules_digest};

/// Whether the rules of the file may be stored at shards whose layout has none.
#[derive(Debug)]
pub enum RulesVerdict {
    /// They may, or the layout does not depend on them.
    Accepted,
    /// They must not be stored, but a weft may serve by them.
    Doubtful(Objection),
    /// They must not be used.
    Refused(Objection),
}

/// What speaks against the rules of the file.
#[derive(Debug)]
pub struct Objection {
    /// The server that shows it.
    server: NodeAddr,
    /// The message for the operator.
    pub reason: Disagreement,
}

/// What a shard's server shows of the file's rules.
struct Evidence<'a> {
    member: &'a Member,
    /// The digest of the rules that it stores.
    stored_rules: Option<u64>,
    /// The keys that the rules do not find.
    strays: Sample,
    /// Those of them that were written without rules.
    hidden: Sample,
    /// The positions of the rules that have brought a key here.
    used_rules: BTreeSet<usize>,
    peers: Vec<Peer>,
}

/// A connection of another weft.
struct Peer {
    address: String,
    /// The digest of its file's rules.
    rules: u64,
}

impl Peer {
    /// Reads a line of CLIENT LIST; see [`Register::name`]. It skips the connections of this process, whose name is `own`.
    fn parse(client: Client<'_>, own: &str) -> Option<Self> {
        let name = client.get("name").filter(|name| !name.starts_with(own))?;
        let digest = name.strip_prefix("weft-")?.split_once('-').filter(|(process, _)| process.len() == 16)?.1.split('-').next()?;
        Some(Self { address: client.get("addr")?.to_owned(), rules: u64::from_str_radix(digest, 16).ok()? })
    }
}

impl Register {
    /// The rules by which static shards have the keys now.
    pub fn affinity(&self) -> Vec<Rule> {
        self.layout().affinity.clone().unwrap_or_else(|| self.file.affinity.clone())
    }

    /// Checks that the operator has not written a new rule of `edit` into the file too early.
    ///
    /// # Errors
    /// The rule would pass for one that has placed the keys, so none of them would move.
    pub fn ensure_moves_keys(&self, edit: &Edit) -> Result<(), String> {
        match edit.repeated(&self.file.affinity) {
            Some(rule) if self.assumes_rules() => {
                Err(format!("the shards store no rules yet, so the file must have those that placed the keys; take `{rule}` out of it"))
            }
            _ => Ok(()),
        }
    }

    /// Whether only the file tells by which rules the keys were placed.
    fn assumes_rules(&self) -> bool {
        let layout = self.layout();
        self.lacks_rules.load(Ordering::Relaxed) && layout.needs_rules() && layout.rules_epoch.is_none()
    }

    /// Whether this process, when it routes by `epoch`, has the right rules for a server with `head`.
    pub(super) fn has_rules_for(&self, head: Head, epoch: u64) -> bool {
        head.rules.is_none_or(|rules| rules == self.rules) || self.layout().rules_epoch.is_some_and(|since| since <= epoch)
    }

    /// Tells the operator if the `next` layout brings other rules than the file has.
    pub(super) fn note_rules(&self, next: &Layout) {
        let Some(rules) = next.affinity.as_ref().filter(|_| next.rules_epoch.is_some()) else { return };
        if *rules != self.affinity() && *rules != self.file.affinity {
            warn!("weft follows the rules of the shards, not those of its file; write `{}` there", affinity::yaml(rules));
        }
    }

    /// Notes that a shard has the layout without rules. The first epoch is built from the file, whose rules must not spread with it.
    pub(super) fn note_missing_rules(&self) {
        if !self.lacks_rules.swap(true, Ordering::Relaxed) {
            self.known.send_if_modified(|known| known.epoch == 1 && Arc::make_mut(known).affinity.take().is_some());
        }
    }

    /// Whether the layout lacks rules that can be judged now. The copies of a reshard would look like misplaced keys.
    fn awaits_rules(&self) -> bool {
        let layout = self.layout();
        self.assumes_rules() && layout.reshard.is_none() && layout.migration.is_none()
    }

    /// Decides whether the rules of the file may be stored. If the operator `accepts_strays`, the keys do not count against them.
    ///
    /// # Errors
    /// A shard cannot be sampled.
    pub async fn judge_rules(&self, accepts_strays: bool) -> Result<RulesVerdict, AskError> {
        if !self.awaits_rules() {
            return Ok(RulesVerdict::Accepted);
        }
        let layout = self.layout();
        let limit = 3 * patience(&self.upstream);
        let asked = try_join_all(layout.members.iter().map(|member| self.evidence(&layout, member)));
        let all = timeout(limit, asked).await.map_err(|_| AskError::TimedOut(limit))??;
        if all.iter().any(|shard| shard.stored_rules == Some(self.rules)) {
            return Ok(RulesVerdict::Accepted);
        }

        if !accepts_strays {
            if let Some(refusal) = all.iter().find_map(|shard| Some(shard.objection(shard.hidden.finding()?, HIDDEN_REMEDY))) {
                return Ok(RulesVerdict::Refused(refusal));
            }
            let used_rules: BTreeSet<usize> = all.iter().flat_map(|shard| &shard.used_rules).copied().collect();
            // A weft whose file has lost a rule must not keep its corrected successor from starting.
            let incomplete = digests_without(&self.file.affinity, &used_rules);
            let may_be_right = |peer: &Peer| !incomplete.contains(&peer.rules);
            if let Some(refusal) = self.dissent(&all, may_be_right) {
                return Ok(RulesVerdict::Refused(refusal));
            }
            for shard in &all {
                if let Some(finding) = shard.strays.finding() {
                    return Ok(RulesVerdict::Doubtful(shard.objection(finding, STRAYS_REMEDY)));
                }
            }
        }
        // Storing the rules would lock such a weft out while it has clients.
        Ok(self.dissent(&all, |_| true).map_or(RulesVerdict::Accepted, RulesVerdict::Doubtful))
    }

    /// Names a running weft that `counts` and has other rules than the file.
    fn dissent(&self, all: &[Evidence<'_>], counts: impl Fn(&Peer) -> bool) -> Option<Objection> {
        for shard in all {
            if let Some(peer) = shard.peers.iter().find(|peer| peer.rules != self.rules && counts(peer)) {
                let problem = format!("the weft at {} uses it with other `affinity` rules than this file has", peer.address);
                return Some(shard.objection(problem, PEER_REMEDY));
            }
        }
        None
    }

    /// `layout` with the rules of the file if it has none, for a command that is about to move keys by them.
    ///
    /// # Errors
    /// [`judge_rules`](Self::judge_rules) does not accept them.
    pub async fn with_accepted_rules(&self, layout: &Layout, accepts_strays: bool) -> anyhow::Result<Layout> {
        match self.judge_rules(accepts_strays).await {
            Ok(RulesVerdict::Accepted) => Ok(layout.or_rules(&self.file.affinity)),
            Ok(RulesVerdict::Doubtful(objection) | RulesVerdict::Refused(objection)) => Err(objection.reason.into()),
            Err(error) => anyhow::bail!("cannot compare `affinity` with the keys of the shards: {error}"),
        }
    }

    /// Stores the rules of a weft that starts, if the layout has none and they are accepted.
    pub(in crate::topology) async fn adopt_rules(&self) -> Result<(), (NodeAddr, AskError)> {
        if !self.awaits_rules() {
            return Ok(());
        }
        match self.judge_rules(self.file.accepts_strays).await {
            Ok(RulesVerdict::Accepted) => {
                self.known.send_modify(|known| *known = Arc::new(known.or_rules(&self.file.affinity)));
                let layout = self.layout();
                let stored = join_all(layout.members.iter().map(|member| self.record_rules(member)));
                // The next weft that starts completes what fails here.
                let _ = timeout(3 * patience(&self.upstream), stored).await;
            }
            Ok(RulesVerdict::Doubtful(Objection { reason, .. })) => warn!(shard = reason.shard, "{}; {}", reason.problem, reason.remedy),
            Ok(RulesVerdict::Refused(Objection { server, reason })) => return Err((server, Unfit::Layout(reason).into())),
            Err(error) => warn!(%error, "cannot compare `affinity` with the keys of the shards, so no rules are stored"),
        }
        Ok(())
    }

    async fn evidence<'a>(&self, layout: &Layout, member: &'a Member) -> Result<Evidence<'a>, AskError> {
        let mut server = self.connect(&member.name).await?;
        let stored: Option<Vec<u8>> = redis::cmd("GET").arg(KEY).query_async(&mut server).await?;
        let with_rules = layout.map(&self.file.affinity);
        let without = with_rules.clone().with_affinity(affinity::Affinity::default());
        let here = with_rules.shard_named(&member.name);
        let is_stray = |key: &[u8]| with_rules.locate(key).map(|(_, owner)| owner) != here;
        let is_here_without = |key: &[u8]| without.locate(key).map(|(_, owner)| owner) == here;
        let mut strays = Sample::default();
        let mut hidden = Sample::default();
        let mut used_rules = BTreeSet::new();
        for (db, keys) in self.some_keys(&mut server).await? {
            strays.add(db, &keys, is_stray);
            hidden.add(db, &keys, |key| is_stray(key) && is_here_without(key));
            for key in keys.iter().map(Vec::as_slice).filter(|key| !key.starts_with(b"__weft:")) {
                let Some(rule) = self.file.affinity.iter().position(|rule| rule.fits(key)) else { continue };
                if !is_stray(key) && !is_here_without(key) {
                    used_rules.insert(rule);
                }
            }
        }
        // Some services withhold CLIENT LIST, which leaves the sample.
        let list = redis::cmd("CLIENT").arg("LIST").query_async::<Vec<u8>>(&mut server).await.unwrap_or_default();
        let peers = Vec::from_iter(clients(&String::from_utf8_lossy(&list)).filter_map(|client| Peer::parse(client, self.name())));
        let stored_rules = stored.and_then(|stored| Head::parse(&stored)?.rules);
        Ok(Evidence { member, stored_rules, strays, hidden, used_rules, peers })
    }

    /// Adds the file's rules to the layout that a server has, in the same epoch: no key moves.
    async fn record_rules(&self, member: &Member) -> Result<(), AskError> {
        let mut server = self.connect(&member.name).await?;
        let stored: Option<Vec<u8>> = redis::cmd("GET").arg(KEY).query_async(&mut server).await?;
        let Some(layout) = Layout::parse(&stored.unwrap_or_default()).filter(|layout| layout.affinity.is_none()) else { return Ok(()) };
        let layout = layout.or_rules(&self.file.affinity);
        self.store_as(&member.name, member.id, layout.epoch, &layout, &mut server).await.map(drop)
    }
}

impl Evidence<'_> {
    fn objection(&self, problem: String, remedy: &str) -> Objection {
        let reason = Disagreement { shard: self.member.name.clone(), problem, remedy: remedy.into() };
        Objection { server: self.member.address.clone(), reason }
    }
}

/// The digests of the lists that lack some consecutive `rules`, including one of the `used` positions. Other wefts show only a digest.
fn digests_without(rules: &[Rule], used: &BTreeSet<usize>) -> BTreeSet<u64> {
    let mut digests = BTreeSet::new();
    for start in 0..rules.len() {
        let Some(first_used) = used.range(start..).next() else { break };
        for end in first_used + 1..=rules.len() {
            digests.insert(rules_digest(&[&rules[..start], &rules[end..]].concat()));
        }
    }
    digests
}

impl Disagreement {
    /// The server of `shard` has `layout`, whose rules are not those of the file.
    pub(super) fn of_rules(shard: &str, layout: &Layout) -> Self {
        let line = affinity::yaml(layout.affinity.as_deref().unwrap_or_default());
        let problem = format!("its keys are placed by `{line}`, and this file has other rules");
        let remedy = "write that line, or first move the keys with `weft reshard --affinity RULE` or `--remove-affinity RULE`";
        Self { shard: shard.into(), problem, remedy: remedy.into() }
    }
}

const HIDDEN_REMEDY: &str = "they were written without an `affinity` rule of this file. Take it out, and add it with \
    `weft reshard --affinity RULE`. To go on without these keys, start weft once with `--accept-strays`";

const PEER_REMEDY: &str = "upgrade all wefts with `affinity` unchanged, and then change it with `weft reshard --affinity RULE`. If \
    that weft has the wrong rules, stop it first";

const STRAYS_REMEDY: &str = "the file may lack an `affinity` rule. If its rules are those that the keys were written by, start weft \
    once with `--accept-strays`, which stores these rules";
