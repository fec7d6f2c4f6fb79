//! Refuses a file that lists shards of two deployments, such as staging and production.
//!
//! Deployments with the same number of shards have layouts that differ only in their addresses. But wefts may also spell one address in two
//! ways. So two shards count as foreign to each other if each has the other at another address, and a different primary is that shard there.

use std::sync::Arc;

use tokio::time::timeout;
use weft_settings::config::StaticShard;

use super::{Disagreement, Register, key, query};
use crate::topology::facts::Unfit;
use crate::topology::inquiry::{AskError, patience};
use crate::topology::layout::{Head, Layout};
use crate::topology::standalone::lookup::connect_shard;

impl Register {
    /// Fails if the server of `shard`, which has `stored` a layout, belongs to another deployment than a server that was read before.
    pub(super) async fn ensure_one_deployment(&self, shard: &str, stored: &[u8]) -> Result<(), AskError> {
        let Some(own) = Layout::parse(stored).filter(|layout| self.is_recorded_as_listed(layout, shard)) else { return Ok(()) };
        let own = Arc::new(own);
        self.provenance().originals.insert(shard.to_owned(), Arc::clone(&own));
        let originals = self.provenance().originals.clone();
        for (other, theirs) in &originals {
            if self.is_recorded_as_listed(&own, other) || self.is_recorded_as_listed(theirs, shard) {
                continue;
            }
            if self.has_other_primary(&own, other).await || self.has_other_primary(theirs, shard).await {
                let problem = format!("its server belongs to another deployment than that of shard `{other}`");
                let remedy = "correct the wrong one of the two addresses".to_owned();
                return Err(Unfit::Layout(Disagreement { shard: shard.into(), problem, remedy }).into());
            }
        }
        Ok(())
    }

    fn is_recorded_as_listed(&self, layout: &Layout, shard: &str) -> bool {
        layout.member(shard).zip(self.listed(shard)).is_some_and(|(member, listed)| listed.is(&member.location()))
    }

    /// Whether `layout` and the file lead to two primaries that are both `shard`.
    async fn has_other_primary(&self, layout: &Layout, shard: &str) -> bool {
        let Some(member) = layout.member(shard) else { return false };
        let mut runs = Vec::new();
        for server in [member.location().shard(shard, &self.file), self.shard(member)] {
            let run = timeout(patience(&self.upstream), self.run_of(&server, member.id)).await;
            runs.extend(run.ok().flatten());
        }
        matches!(&runs[..], [recorded, listed] if recorded != listed)
    }

    /// The run ID of `server`, if it is a primary with the layout of the member `id`.
    async fn run_of(&self, server: &StaticShard, id: u64) -> Option<String> {
        let (mut connection, facts) = connect_shard(&self.upstream, server).await.ok()?;
        let stored: Vec<u8> = query(&server.name, redis::cmd("GET").arg(key(&server.name)), &mut connection).await.ok()?;
        (facts.primary && Head::parse(&stored)?.member == id).then_some(facts.run_id)
    }
}
