//! Whether a target can hold all values, before the first one is written. It keeps one example of each kind that needs more than Redis 7.0's
//! commands, and the servers try these.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use bytes::Bytes;
use weft_redis::dump::Format;
use weft_redis::resp::{Request, Value};
use weft_shards::topology::layout::key_text;
use weft_txn::internal_keys;

use super::{Entry, Servers, Sink};
use crate::job::Lasting;

/// What the values so far need.
#[derive(Default)]
pub(crate) struct Trial {
    pub(crate) databases: BTreeSet<u32>,
    /// Values that only RESTORE can make, by their format and their module: what to tell if it cannot, and a DUMP.
    dumps: BTreeMap<(Option<Format>, Vec<u8>), (String, Bytes)>,
    /// A hash with a field that expires.
    expiring: Option<String>,
}

impl Trial {
    /// Notes what `entry` of database `db` needs.
    pub(crate) fn note(&mut self, db: u32, entry: &Entry) {
        if entry.dump.is_empty() {
            return;
        }
        self.databases.insert(db);
        if entry.format().is_some_and(Format::is_plain) {
            return;
        }
        match entry.spell() {
            Ok(commands) if commands.iter().any(|words| words[0] == "HPEXPIREAT") => self.expiring = Some(key_text(db, &entry.key)),
            Err(why) if self.dumps.len() < KINDS_MAX => {
                let module = entry.dump.get(..MODULE_BYTES).filter(|head| head[0] == MODULE).unwrap_or_default();
                let example = || (format!("{}: {why}", key_text(db, &entry.key)), Bytes::copy_from_slice(&entry.dump));
                self.dumps.entry((entry.format(), module.to_vec())).or_insert_with(example);
            }
            _ => {}
        }
    }

    /// Fails unless each server of `target` can hold the values. It writes nothing.
    pub(crate) async fn judge(&self, target: &mut Servers) -> Result<()> {
        for db in &self.databases {
            target.each(async |_, server| server.select(*db).await).await?;
        }
        for (what, dump) in self.dumps.values() {
            // With an expiry in the past, a server loads the value and stores nothing.
            if let Some(refusal) = refusal(target, "RESTORE", &[b"1", dump, b"ABSTTL"]).await? {
                bail!(Lasting(format!("cannot copy {what}, and {refusal}")));
            }
        }
        if let Some(key) = &self.expiring
            && refusal(target, "HPEXPIRETIME", &[b"FIELDS", b"1", b"f"]).await?.is_some()
        {
            bail!(Lasting(format!("cannot copy {key}: its fields expire, which needs Redis 7.4 or Valkey 9")));
        }
        Ok(())
    }
}

impl Sink for Trial {
    async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()> {
        entries.iter().for_each(|entry| self.note(db, entry));
        Ok(())
    }
}

/// The first refusal of `command` with `args`, for a key of each server that does not exist.
async fn refusal(target: &mut Servers, command: &str, args: &[&[u8]]) -> Result<Option<anyhow::Error>> {
    let request = |at| Request::new(&[&[command.as_bytes(), &internal_keys::replication_probe(&at)], args].concat());
    let errands = target.participants(0).into_iter().map(|(server, at)| (server, vec![request(at)])).collect();
    let answers = target.send(0, errands).await?;
    Ok(answers.iter().find_map(|(at, replies)| Some(target.all[*at].refusal(replies.iter().find_map(Value::error)?))))
}

/// The DUMP of a module's value begins with this byte, and names its type within so many.
const MODULE: u8 = 7;
const MODULE_BYTES: usize = 10;

const KINDS_MAX: usize = 256;
