//! Keeps this process from looking for keys by other affinity rules than those that have placed them.
//!
//! | the layout's rules are | a weft whose file has others |
//! |---|---|
//! | from the file of the first weft | is refused: wefts of version 0.3 may serve beside it, and each goes by its own file |
//! | from `--affinity` ([`Layout::rules_epoch`]) | follows the layout, whose format keeps version 0.3 away |
//! | absent, because version 0.3 has written it | can only be told by a sample; a weft whose rules find the keys records them |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::{join_all, try_join_all};
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;
use tracing::warn;

use super::{Disagreement, Register};
use crate::affinity::{self, Rule};
use crate::node_addr::NodeAddr;
use crate::topology::facts::Unfit;
use crate::topology::inquiry::{AskError, patience};
use crate::topology::layout::{Head, KEY, Layout, Member, Sample};

/// What a shard's server shows of the file's rules.
struct Evidence<'a> {
    member: &'a Member,
    server: MultiplexedConnection,
    stored: Vec<u8>,
    /// The keys that the rules do not find.
    strays: Sample,
    /// Those of them that were written without rules.
    hidden: Sample,
}

impl Register {
    /// The rules by which static shards have the keys now.
    pub fn affinity(&self) -> Vec<Rule> {
        self.layout().affinity.clone().unwrap_or_else(|| self.file.affinity.clone())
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
        let is_at_rest = layout.reshard.is_none() && layout.migration.is_none() && layout.rules_epoch.is_none();
        let is_wanted = self.lacks_rules.load(Ordering::Relaxed) && (spreads || !self.file.accepts_strays);
        if !(is_wanted && is_at_rest && layout.needs_rules()) {
            return Ok(());
        }
        let limit = 3 * patience(&self.upstream);
        let asked = try_join_all(layout.members.iter().map(|member| self.evidence(&layout, member)));
        let Ok(Ok(all)) = timeout(limit, asked).await else { return Ok(()) };
        if !self.file.accepts_strays {
            if let Some(Evidence { member, hidden, .. }) = all.iter().find(|evidence| evidence.hidden.has_many()) {
                let problem = hidden.finding().unwrap_or_default();
                let refusal = Disagreement { shard: member.name.clone(), problem, remedy: HIDDEN_REMEDY.into() };
                return Err((member.address.clone(), Unfit::Layout(refusal).into()));
            }
            if let Some(Evidence { member, strays, .. }) = all.iter().find(|evidence| evidence.strays.has_many()) {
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
        let mut strays = Sample::default();
        let mut hidden = Sample::default();
        for (db, keys) in self.some_keys(&mut server).await? {
            strays.add(db, &keys, is_stray);
            hidden.add(db, &keys, |key| is_stray(key) && without.locate(key).map(|(_, owner)| owner) == here);
        }
        Ok(Evidence { member, server, stored: stored.unwrap_or_default(), strays, hidden })
    }

    /// Adds the file's rules to the layout that a server has, in the same epoch: no key moves.
    async fn record_rules(&self, mut evidence: Evidence<'_>) -> Result<(), AskError> {
        let Some(layout) = Layout::parse(&evidence.stored).filter(|layout| layout.affinity.is_none()) else { return Ok(()) };
        let layout = layout.or_rules(&self.file.affinity);
        self.store_as(&evidence.member.name, evidence.member.id, layout.epoch, &layout, &mut evidence.server).await.map(drop)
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

const STRAYS_REMEDY: &str = "if `affinity` is as the keys were written, start weft once with `--accept-strays`, which stores these rules";
