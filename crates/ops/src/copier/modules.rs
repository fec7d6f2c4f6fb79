//! What modules keep outside the DUMPs of their keys, and a copy would therefore lose.
//!
//! - No command exports a search index. So a target must have indexes of the same names already, and fills them from the copies.
//! - TS.CREATERULE cannot restore the open bucket of a compaction rule, and needs both series at one server. So a series with a rule is
//!   not copied.
//!
//! These checks need `FT._LIST` and `TS.INFO`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use weft_redis::dump;
use weft_redis::resp::{Request, ServerError, Value};
use weft_shards::topology::layout::key_text;

use super::{Entry, Scan, Server, Servers};
use crate::job::{Lasting, Progress};

/// The search indexes of some servers, each with its database.
pub(crate) struct Indexes(BTreeSet<(u32, Bytes)>);

impl Indexes {
    /// Those that any server of `source` has.
    pub(crate) async fn of(source: &mut Servers) -> Result<Self> {
        let mut indexes = BTreeSet::new();
        for server in &mut source.all {
            let mut databases = BTreeSet::from_iter(server.sizes().map(|(db, _)| db));
            databases.insert(0);
            for db in databases {
                for name in list(server, db).await? {
                    // RediSearch lists the indexes of database 0 in every database.
                    if !indexes.contains(&(0, name.clone())) {
                        indexes.insert((db, name));
                    }
                }
            }
        }
        Ok(Self(indexes))
    }

    /// Fails unless `target` has them too.
    pub(crate) async fn ensure_at(&self, target: &mut Server) -> Result<()> {
        for (db, name) in &self.0 {
            if !list(target, *db).await?.contains(name) {
                let (server, index) = (&target.name, key_text(*db, name));
                bail!(Lasting(format!("`{server}` lacks the search index {index}; create it there, or pass --accept indexes")));
            }
        }
        Ok(())
    }

    /// Fails if there is any, for a copy that cannot hold one.
    pub(crate) fn ensure_none(&self) -> Result<()> {
        let Some((db, name)) = self.0.first() else { return Ok(()) };
        let index = key_text(*db, name);
        bail!(Lasting(format!("cannot copy the search index {index}; keep its FT.CREATE command, and pass --accept indexes")))
    }
}

/// The names of the indexes in database `db` of `server`.
async fn list(server: &mut Server, db: u32) -> Result<Vec<Bytes>> {
    if server.modules().all(|name| !name.starts_with("search")) || server.field("search_number_of_indexes") == "0" {
        return Ok(Vec::new());
    }
    server.select(db).await?;
    let names = server.call(&["FT._LIST"]).await.context("cannot list the search indexes (--accept indexes does without)")?;
    Ok(names.items().unwrap_or_default().iter().filter_map(Value::text).cloned().collect())
}

impl Servers {
    /// Fails if any wanted key is the source or the destination of a compaction rule.
    pub(crate) async fn search_for_rules(&mut self) -> Result<()> {
        let progress = Progress::new("time series checked for compaction rules", 0, None);
        for at in 0..self.all.len() {
            if self.may_drop_rules || self.all[at].modules().all(|name| name != "timeseries") {
                continue;
            }
            let mut scan = Scan::new(&["SCAN"], &["TYPE", "TSDB-TYPE"], &mut self.all[at]).await?;
            while let Some((db, mut keys)) = scan.next(&mut self.all[at], &progress).await? {
                keys.retain(|key| self.wants(at, key));
                progress.advance(keys.len(), keys.len()).await;
                self.ask_for_rules(db, &keys).await?;
            }
        }
        Ok(())
    }

    /// The same for `entries` that were just read. A new rule changes its series, so a copy reads these again, and finds it here.
    pub(super) async fn ensure_no_rules(&mut self, db: u32, entries: &[Entry]) -> Result<()> {
        let series = Vec::from_iter(entries.iter().filter(|entry| dump::is_time_series(&entry.dump)).map(|entry| entry.key.clone()));
        if series.is_empty() || self.may_drop_rules {
            return Ok(());
        }
        self.ask_for_rules(db, &series).await
    }

    async fn ask_for_rules(&mut self, db: u32, series: &[Bytes]) -> Result<()> {
        let errand = |key: &Bytes| Ok((self.owner(key)?, vec![Request::new(&[&b"TS.INFO"[..], key])]));
        let errands = series.iter().map(errand).collect::<Result<_>>()?;
        for (key, (at, replies)) in series.iter().zip(self.send(db, errands).await?) {
            match replies.first() {
                // The series has been deleted or replaced meanwhile.
                Some(Value::Error(error)) if error.starts_with(b"ERR TSDB") || ServerError::of_text(error) == ServerError::WrongType => {}
                Some(Value::Error(error)) => {
                    return Err(self.all[at]
                        .refusal(error)
                        .context("cannot look for compaction rules (--accept compactions does without)"));
                }
                Some(info) if has_rule(info) => bail!(rule_refusal(db, key)),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Why the series `key` is not copied.
pub(crate) fn rule_refusal(db: u32, key: &[u8]) -> Lasting {
    Lasting(format!(
        "a copy of the time series {} would lose its compaction rule; pass --accept compactions, and create the rules again afterwards",
        key_text(db, key)
    ))
}

/// Whether `info`, a reply to TS.INFO, names a source or a rule.
fn has_rule(info: &Value) -> bool {
    info.pairs().unwrap_or_default().into_iter().any(|(name, value)| match (name.text().map(|name| &name[..]), value) {
        (Some(b"sourceKey"), source) => source.text().is_some(),
        (Some(b"rules"), Value::Array(rules)) => !rules.is_empty(),
        (Some(b"rules"), Value::Map(rules)) => !rules.is_empty(),
        _ => false,
    })
}
