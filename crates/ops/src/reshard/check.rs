//! `weft check --shards`: whether the keys of the shards lie where weft looks for them.

use std::io::Write as _;

use anyhow::Result;
use weft_shards::topology::layout::{KEY, Layout, Sample};
use weft_shards::topology::{Disagreement, Extent, Objection, RulesVerdict, connect_primary};

use crate::fleet::Fleet;

/// Searches all keys for strays. Warns of shards that cannot be searched.
///
/// # Errors
/// A [`Disagreement`] for the first shard with strays, unless those `are_accepted`.
pub(super) async fn strays(fleet: &Fleet, are_accepted: bool) -> Result<()> {
    let (layout, mut refusal) = (fleet.layout(), None);
    for shard in layout.members.iter().map(|member| &member.name).filter(|_| layout.members.len() > 1) {
        match search(fleet, &layout, shard).await {
            Err(error) => warn(&format!("shard `{shard}`: cannot check its keys: {error:#}")),
            Ok((sample, has_layout)) => match sample.finding() {
                Some(problem) if !are_accepted && refusal.is_none() => {
                    let first = Disagreement::of_first_layout(shard, problem);
                    refusal = Some(if has_layout { Disagreement { remedy: REMEDY.into(), ..first } } else { first });
                }
                Some(finding) => warn(&format!("shard `{shard}`: {finding}")),
                None => {}
            },
        }
    }
    refusal.map_or(Ok(()), |refusal| Err(refusal.into()))
}

/// Judges the affinity rules of the file as the start of a weft does, but stores nothing.
///
/// # Errors
/// The [`Disagreement`] with which that weft would exit.
pub(super) async fn rules(fleet: &Fleet, accepts_strays: bool) -> Result<()> {
    match fleet.register.judge_rules(accepts_strays).await {
        Ok(RulesVerdict::Accepted) => {}
        Ok(RulesVerdict::Doubtful(Objection { reason, .. })) => warn(&format!("weft would not store the rules of this file: {reason}")),
        Ok(RulesVerdict::Refused(Objection { reason, .. })) => return Err(reason.into()),
        Err(error) => warn(&format!("cannot compare `affinity` with the keys of the shards: {error}")),
    }
    Ok(())
}

/// The strays of `shard`, and whether its server has stored a layout.
async fn search(fleet: &Fleet, layout: &Layout, shard: &str) -> Result<(Sample, bool)> {
    let mut server = connect_primary(&fleet.config.upstream, &fleet.topology.current(), shard).await?;
    let has_layout = redis::cmd("EXISTS").arg(KEY).query_async(&mut server).await.unwrap_or(false);
    Ok((fleet.register.search(layout, shard, Extent::AllKeys, &mut server).await?, has_layout))
}

fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "warning: {text}");
}

const REMEDY: &str = "the shards have this layout already. Compare `affinity` with the rules that the keys were written by. If the server \
    has restarted from a snapshot of before a reshard, they are old copies. Otherwise write them again through weft. Then delete them at \
    this server. If the keys do not matter, pass `--accept-strays`";
