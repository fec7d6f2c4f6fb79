//! `weft restore --dry-run`: names each key that a restore would write.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use bytes::Bytes;
use weft_redis::resp::{Request, Value};
use weft_shards::topology::layout::key_text;

use super::Selection;
use super::input::Input;
use super::log::{Log, Step};
use super::output::has_expired;
use super::plan::Plan;
use crate::backup::file::Record;
use crate::copier::Servers;
use crate::job::{counted, say};

/// Prints the keys of `selection`, and whether `servers` have them now.
pub(super) async fn print(input: &Input, plan: &Plan, selection: &Selection, servers: &mut Servers) -> Result<()> {
    let mut preview = Preview { servers, batches: BTreeMap::new(), caveat: "", replaced: 0, created: 0 };
    let mut log = Log::new(input, &plan.lacking)?;
    loop {
        match log.next().await? {
            Step::State(space, entry) => {
                let Some(db) = plan.final_database(space, &entry, log.position) else { continue };
                if selection.has(db, &entry.key) && !has_expired(&entry) && !plan.replay.uses(db, &entry.key) {
                    preview.add(db, &entry.key).await?;
                }
            }
            Step::Other(Record::End(_)) => break,
            Step::Write(_) | Step::Other(_) => {}
        }
    }
    preview.flush().await?;

    // Only a server can tell what the recorded writes leave of a key, and a dry run sends none of them.
    preview.caveat = ", unless a write during the backup removed it, or it has expired";
    for (db, key, _) in plan.written() {
        if selection.has(db, key) && !plan.replay.uses(db, key) {
            preview.add(db, key).await?;
        }
    }
    for (db, key) in plan.replay.keys() {
        if selection.has(*db, key) {
            preview.add(*db, key).await?;
        }
    }
    preview.flush().await?;
    say(&format!("nothing is restored; {} would be replaced, and {} created", counted(preview.replaced, "key", "keys"), preview.created));
    Ok(())
}

struct Preview<'a> {
    servers: &'a mut Servers,
    /// The keys that are not printed yet, by database.
    batches: BTreeMap<u32, Vec<Bytes>>,
    /// The end of each line.
    caveat: &'static str,
    replaced: u64,
    created: u64,
}

impl Preview<'_> {
    async fn add(&mut self, db: u32, key: &[u8]) -> Result<()> {
        let batch = self.batches.entry(db).or_default();
        // A copy, because the name may share its memory with a large value.
        batch.push(Bytes::copy_from_slice(key));
        if batch.len() >= BATCH_KEYS {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        while let Some((db, keys)) = self.batches.pop_first() {
            let mut errands = Vec::new();
            for key in &keys {
                errands.push((self.servers.owner(key)?, vec![Request::new(&[&b"EXISTS"[..], &key[..]])]));
            }
            let answers = self.servers.send(db, errands).await?;
            for (key, (_, replies)) in keys.iter().zip(answers) {
                let key = key_text(db, key);
                match replies.first() {
                    Some(Value::Integer(0)) => {
                        self.created += 1;
                        say(&format!("would create {key}{}", self.caveat));
                    }
                    Some(Value::Integer(_)) => {
                        self.replaced += 1;
                        say(&format!("would replace {key}{}", self.caveat));
                    }
                    Some(Value::Error(error)) => bail!("cannot tell whether {key} exists: {}", error.escape_ascii()),
                    _ => bail!("cannot tell whether {key} exists"),
                }
            }
        }
        Ok(())
    }
}

const BATCH_KEYS: usize = 500;
