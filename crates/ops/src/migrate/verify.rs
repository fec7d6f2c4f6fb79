//! `weft migrate --verify`: compares the contents and the expiries of all keys at both sides, while clients write.
//!
//! The standby is always a little behind, so a key that differs is only a *suspect*. It is named if it still differs when the mover has
//! copied all changes so far, and no client has changed it meanwhile. If one has, it is only counted.
//!
//! `--verify` exits with 1 if it names a key, and `--resume` then copies everything again. It cannot judge keys that are being written or
//! about to expire, the delivery statistics of streams, or modules' values whose DUMPs differ.

use std::collections::HashMap;
use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;
use tokio::time::sleep;
use weft_redis::dump::Content;
use weft_shards::topology::layout::{Layout, key_text};

use super::{POLL, following, migration};
use crate::copier::{Entry, Scan, Servers, busiest};
use crate::fleet::Fleet;
use crate::job::{Lasting, Progress, Share, counted, say, unix_ms};

/// Compares at most `rate` keys in a second. Fails for good if any differ.
pub(super) async fn run(fleet: &Fleet, rate: Option<u64>) -> Result<()> {
    let (layout, start) = (following(fleet).await?, Instant::now());
    let mut sides = [fleet.connect(&layout.serving(), NAME).await?, fleet.connect(&migration(&layout)?.standby, NAME).await?];
    let keys = fleet.count_keys(&sides[SERVING]).await;
    let [originals, copies] = Share::whole().split([1.0, 1.0]);
    sides[SERVING].track().await?;
    let mut check = Check { fleet, layout: &layout, sides, suspects: HashMap::new(), busy: 0, opaque: 0, differing: 0 };
    let compared = check.pass(SERVING, originals.pass("keys compared", keys, rate)).await?;
    check.pass(STANDBY, copies.pass("copies checked for their originals", keys, rate)).await?;
    check.judge().await?;
    let Check { busy, opaque, differing, .. } = check;
    say(&format!(
        "{} compared, after {:.1} s; {} being written",
        counted(compared, "key is", "keys are"),
        start.elapsed().as_secs_f64(),
        counted(busy, "was", "were")
    ));
    say(&busiest());
    if opaque > 0 {
        say(&format!("warning: weft cannot read {opaque} values, as those of modules, whose DUMPs are not the same; their expiries are"));
    }
    ensure!(differing == 0, Lasting(format!("keys that differ: {differing}; `weft migrate --resume` copies all keys again")));
    say("No key differs");
    Ok(())
}

struct Check<'a> {
    fleet: &'a Fleet,
    /// The layout when it began.
    layout: &'a Layout,
    sides: [Servers; 2],
    suspects: HashMap<(u32, Bytes), Suspect>,
    /// How many suspects clients have changed, how many values could not be compared, and how many keys differ.
    busy: usize,
    opaque: usize,
    differing: usize,
}

struct Suspect {
    how: &'static str,
    /// The checksum of a stream that serves. Trackers do not hear of its consumers.
    checksum: Option<[u8; 8]>,
}

impl Check<'_> {
    /// Compares the keys that `side` lists; of the standby's, only those that the other lacks. Returns their number.
    async fn pass(&mut self, side: usize, progress: Progress) -> Result<usize> {
        let mut count = 0;
        for at in 0..self.sides[side].all.len() {
            let mut scan = Scan::new(&["SCAN"], &[], &mut self.sides[side].all[at]).await?;
            while let Some((db, mut keys)) = scan.next(&mut self.sides[side].all[at], &progress).await? {
                let listed = keys.len();
                keys.retain(|key| self.sides[side].wants(at, key));
                progress.advance(keys.len(), listed).await;
                let keys = if side == STANDBY { self.sides[SERVING].absent(db, keys).await? } else { keys };
                count += keys.len();
                self.compare(db, keys).await?;
                self.acquit().await?;
                if self.suspects.len() >= SUSPECTS_MAX {
                    self.judge().await?;
                }
            }
        }
        Ok(count)
    }

    /// Makes suspects of those `keys` that differ now.
    async fn compare(&mut self, db: u32, mut keys: Vec<Bytes>) -> Result<()> {
        while !keys.is_empty() {
            let read = self.sides[SERVING].read(db, &mut keys).await?;
            let mut originals: HashMap<Bytes, Entry> = read.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
            let mut names = Vec::from_iter(originals.keys().cloned());
            while !names.is_empty() {
                for copy in self.sides[STANDBY].read(db, &mut names).await? {
                    let Some(original) = originals.remove(&copy.key) else { continue };
                    match difference(&original, &copy, unix_ms() + HORIZON_MS) {
                        Difference::None => {}
                        Difference::Unknown => self.opaque += 1,
                        Difference::Some(how) => {
                            let suspect = Suspect { how, checksum: original.is_stream.then(|| original.checksum()) };
                            self.suspects.insert((db, Bytes::copy_from_slice(&copy.key)), suspect);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Drops the suspects that clients have changed.
    async fn acquit(&mut self) -> Result<()> {
        self.sides[SERVING].listen().await?;
        let changed = std::mem::take(&mut self.sides[SERVING].changed);
        self.busy += self.suspects.extract_if(|(_, key), _| changed.contains(key)).count();
        Ok(())
    }

    /// Names the suspects that still differ when the mover has caught up.
    async fn judge(&mut self) -> Result<()> {
        let ask = |now: &Layout| self.ensure_same(now).map(|()| now.with_migration(|it| it.asked = it.asked.wrapping_add(1)));
        let asked = migration(&self.fleet.amend(ask).await?)?.asked;
        while migration(&*self.fleet.ask().await?)?.standing.answered < asked {
            self.ensure_same(&self.fleet.layout())?;
            self.acquit().await?;
            sleep(POLL).await;
        }
        let (before, mut databases) = (std::mem::take(&mut self.suspects), HashMap::<u32, Vec<Bytes>>::new());
        before.keys().for_each(|(db, key)| databases.entry(*db).or_default().push(key.clone()));
        for (db, keys) in databases {
            self.compare(db, keys).await?;
        }
        self.busy += self.suspects.extract_if(|name, now| before.get(name).is_none_or(|then| then.checksum != now.checksum)).count();
        self.sides[SERVING].hear().await?;
        self.acquit().await?;
        self.ensure_same(&*self.fleet.ask().await?)?;
        for ((db, key), Suspect { how, .. }) in self.suspects.drain() {
            self.differing += 1;
            if self.differing <= NAMED_MAX {
                say(&format!("{} differs: {how}", key_text(db, &key)));
            }
        }
        Ok(())
    }

    /// Fails unless the same attempt copies in the same direction `now`.
    fn ensure_same(&self, now: &Layout) -> Result<()> {
        let is_same = (now.mover(), now.switches, now.phase()) == (self.layout.mover(), self.layout.switches, None);
        ensure!(is_same, "the copy has begun again, or a switch was ordered");
        Ok(())
    }
}

enum Difference {
    None,
    Some(&'static str),
    Unknown,
}

/// How `copy` differs from `original`. What expires by `horizon` counts as gone, because each server deletes it by its own clock.
fn difference(original: &Entry, copy: &Entry, horizon: u64) -> Difference {
    let value = |entry: &Entry| entry.dump.slice(..entry.dump.len().saturating_sub(FOOTER_BYTES));
    if original.expiry == copy.expiry && value(original) == value(copy) {
        return Difference::None;
    }
    let content = |entry: &Entry| match entry.dump.is_empty() || (1..=horizon).contains(&entry.expiry) {
        true => None,
        false => Content::read(&entry.dump).map(|content| content.replicated().comparable(horizon)).transpose(),
    };
    Difference::Some(match (content(original), content(copy)) {
        (None, None) => return Difference::None,
        (Some(_), None) => "its copy is missing",
        (None, Some(_)) => "only its copy exists",
        _ if original.expiry != copy.expiry => "its copy has another expiry",
        (Some(Ok(original)), Some(Ok(copy))) if original == copy => return Difference::None,
        (Some(Err(_)), Some(Err(_))) => return Difference::Unknown,
        _ => "its copy has another value",
    })
}

const SERVING: usize = 0;
const STANDBY: usize = 1;
const NAME: &str = "weft-verify";

/// A DUMP ends in a version and a checksum.
const FOOTER_BYTES: usize = 10;

/// `weft doctor` warns of clocks that are further apart.
const HORIZON_MS: u64 = 2000;

const SUSPECTS_MAX: usize = 10_000;
const NAMED_MAX: usize = 1000;
