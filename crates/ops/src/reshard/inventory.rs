//! The inventory: which keys a step has copied. It tells copies from *strays*, the keys that lie on the wrong shard for any other reason.
//!
//! It is a set in each database of a target. The script that writes a copy also adds `<source> <key>`. So the two agree after any crash,
//! failover or flush, and another run can go on. The member `1` is the version of the format.
//!
//! All servers of a step get an empty inventory before the step is decided, and keep it until the layout has no step. So a step without any
//! inventory was begun by a weft that keeps none. That weft has deleted the strays of the step's slots before its first copy.

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use weft_shards::topology::layout::{Layout, Step};

use crate::fleet::Fleet;

/// The name of the set.
pub(super) const KEY: &str = "__weft:o";

/// The source and the key of `entry`; `None` for the version.
pub(super) fn parse(entry: &[u8]) -> Option<(&str, &[u8])> {
    let at = entry.iter().position(|byte| *byte == b' ')?;
    Some((str::from_utf8(&entry[..at]).ok()?, &entry[at + 1..]))
}

/// Whether `step` of `layout` has an inventory.
pub(super) async fn exists(fleet: &Fleet, layout: &Layout, step: &Step) -> Result<bool> {
    at_each(fleet, layout, |shard| step.involves(shard).then_some("find")).await
}

/// Deletes all inventories, and gives the servers of `step` empty ones.
pub(super) async fn renew(fleet: &Fleet, layout: &Layout, step: Option<&Step>) -> Result<()> {
    at_each(fleet, layout, |shard| Some(if step.is_some_and(|step| step.involves(shard)) { "open" } else { "close" })).await.map(drop)
}

/// Runs the script at each shard for which there is a `deed`. Returns whether any of them had an inventory.
async fn at_each(fleet: &Fleet, layout: &Layout, deed: impl Fn(&str) -> Option<&'static str>) -> Result<bool> {
    let deeds = layout.members.iter().filter_map(|member| Some((member.name.as_str(), deed(&member.name)?)));
    let found = deeds.map(async |(shard, deed): (&str, &str)| {
        let mut server = fleet.control(shard).await?;
        let found = redis::cmd("EVAL").arg(SCRIPT).arg(0).arg(layout.mover()).arg(deed).query_async::<bool>(&mut server).await;
        found.with_context(|| format!("shard `{shard}`"))
    });
    Ok(try_join_all(found).await?.contains(&true))
}

/// A source is often full.
const SCRIPT: &str = concat!("#!lua flags=allow-oom\n", include_str!("attempt.lua"), include_str!("inventory.lua"));
