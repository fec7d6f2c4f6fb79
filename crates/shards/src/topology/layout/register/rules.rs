//! Keeps this process from looking for keys by other affinity rules than those that have placed them.
//!
//! | the layout's rules are | a weft whose file has others |
//! |---|---|
//! | from the file of the first weft | is refused: wefts of version 0.3 may serve beside it, and each goes by its own file |
//! | from `--affinity` ([`Layout::rules_epoch`]) | follows the layout, whose format keeps version 0.3 away |
//! | absent, because version 0.3 has written it | is told by the running wefts of that version, or else by a sample |
//!
//! A weft records its rules only if nothing speaks against them, because wrong ones would lock out the wefts with the right file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::{join_all, try_join_all};
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;
use tracing::warn;

use super::{Disagreement, Register};
use crate::affinity::{self, Edit, Rule};
use crate::node_addr::NodeAddr;
use crate::topology::facts::Unfit;
use crate::topology::inquiry::{AskError, patience};
use crate::topology::layout::{Head, KEY, Layout, Member, Sample, key_text};

/// What a shard's server shows of the file's rules.
struct Evidence<'a> {
    member: &'a Member,
    server: MultiplexedConnection,
    stored: Vec<u8>,
    /// The keys that the rules do not find.
    strays: Sample,
    /// Those of them that were written without rules.
    hidden: Sample,
    /// One such key for each rule that hides any, by the rule's position.
    hiding_rules: BTreeMap<usize, String>,
    /// The positions of the rules that have brought a key here.
    used_rules: BTreeSet<usize>,
    peers: Vec<Peer>,
}

/// A connection of a weft that stores no rules.
struct Peer {
    address: String,
    /// The digest of its file's rules.
    rules: u64,
}

impl Peer {
    /// Reads a line of CLIENT LIST; see [`Register::name`].
    fn parse(line: &str) -> Option<Self> {
        let field = |name: &str| line.split(' ').find_map(|field| field.strip_prefix(name));
        let name = field("name=").filter(|name| !name.starts_with(Register::RULES_PREFIX))?;
        let digest = name.strip_prefix("weft-")?.split_once('-').filter(|(process, _)| process.len() == 16)?.1.split('-').next()?;
        Some(Self { address: field("addr=")?.to_owned(), rules: u64::from_str_radix(digest, 16).ok()? })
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

    /// Samples the shards if their layout lacks rules. If the file's rules find the keys and the process `spreads`, it records them.
    /// A shard that does not answer leaves all that to the next weft that starts.
    pub(in crate::topology) async fn adopt_rules(&self, spreads: bool) -> Result<(), (NodeAddr, AskError)> {
        let layout = self.layout();
        let is_at_rest = layout.reshard.is_none() && layout.migration.is_none();
        let is_wanted = spreads || !self.file.accepts_strays;
        if !(is_wanted && is_at_rest && self.assumes_rules()) {
            return Ok(());
        }
        let limit = 3 * patience(&self.upstream);
        let asked = try_join_all(layout.members.iter().map(|member| self.evidence(&layout, member)));
        let Ok(Ok(all)) = timeout(limit, asked).await else { return Ok(()) };
        let is_unchanged = all.iter().flat_map(|evidence| &evidence.peers).any(|peer| peer.rules == self.rules);
        if !self.file.accepts_strays && !is_unchanged {
            for evidence in &all {
                if let Some(refusal) = evidence.objection(&all) {
                    return Err((evidence.member.address.clone(), Unfit::Layout(refusal).into()));
                }
            }
            if let Some(Evidence { member, strays, .. }) = all.iter().find(|evidence| evidence.strays.finding().is_some()) {
                warn!(shard = member.name, "{}; {STRAYS_REMEDY}", strays.finding().unwrap_or_default());
                return Ok(());
            }
        }
        if spreads {
            self.known.send_modify(|known| *known = Arc::new(known.or_rules(&self.file.affinity)));
            let _ = timeout(limit, join_all(all.into_iter().map(|evidence| self.record_rules(evidence)))).await;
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
        let mut hiding_rules = BTreeMap::new();
        let mut used_rules = BTreeSet::new();
        for (db, keys) in self.some_keys(&mut server).await? {
            strays.add(db, &keys, is_stray);
            hidden.add(db, &keys, |key| is_stray(key) && is_here_without(key));
            for key in keys.iter().map(Vec::as_slice).filter(|key| !key.starts_with(b"__weft:")) {
                let Some(rule) = self.file.affinity.iter().position(|rule| rule.fits(key)) else { continue };
                if is_stray(key) && is_here_without(key) {
                    hiding_rules.entry(rule).or_insert_with(|| key_text(db, key));
                } else if !is_stray(key) && !is_here_without(key) {
                    used_rules.insert(rule);
                }
            }
        }
        // Some services withhold CLIENT LIST, which leaves the sample.
        let clients = redis::cmd("CLIENT").arg("LIST").query_async::<Vec<u8>>(&mut server).await.unwrap_or_default();
        let peers = Vec::from_iter(String::from_utf8_lossy(&clients).lines().filter_map(Peer::parse));
        Ok(Evidence { member, server, stored: stored.unwrap_or_default(), strays, hidden, hiding_rules, used_rules, peers })
    }

    /// Adds the file's rules to the layout that a server has, in the same epoch: no key moves.
    async fn record_rules(&self, mut evidence: Evidence<'_>) -> Result<(), AskError> {
        let Some(layout) = Layout::parse(&evidence.stored).filter(|layout| layout.affinity.is_none()) else { return Ok(()) };
        let layout = layout.or_rules(&self.file.affinity);
        self.store_as(&evidence.member.name, evidence.member.id, layout.epoch, &layout, &mut evidence.server).await.map(drop)
    }
}

impl Evidence<'_> {
    /// Why the file's rules cannot be those of this shard. No peer at any of `all` shards has them.
    fn objection(&self, all: &[Self]) -> Option<Disagreement> {
        let refusal = |problem: String, remedy: &str| Disagreement { shard: self.member.name.clone(), problem, remedy: remedy.into() };
        if self.hidden.has_many() {
            return Some(refusal(self.hidden.finding().unwrap_or_default(), HIDDEN_REMEDY));
        }
        for (rule, key) in &self.hiding_rules {
            if !all.iter().any(|evidence| evidence.used_rules.contains(rule)) {
                return Some(refusal(format!("keys of its server lie where weft does not look for them, such as {key}"), HIDDEN_REMEDY));
            }
        }
        let peer = self.peers.first()?;
        Some(refusal(format!("the weft at {} uses it with other `affinity` rules than this file has", peer.address), PEER_REMEDY))
    }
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

const PEER_REMEDY: &str = "upgrade all wefts with `affinity` unchanged, and then change it with `weft reshard --affinity RULE`";

const STRAYS_REMEDY: &str = "if `affinity` is as the keys were written, start weft once with `--accept-strays`, which stores these rules";
