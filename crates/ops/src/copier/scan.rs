//! Lists names in all databases of a server, page by page.

use anyhow::{Result, bail};
use bytes::Bytes;
use weft_redis::resp::Value;

use super::Server;
use crate::job::Progress;

/// Where a listing stands.
pub(crate) struct Scan<'a> {
    /// The words before the cursor, and those after it.
    command: &'a [&'a str],
    options: &'a [&'a str],
    /// The databases that are left, the present one last.
    databases: Vec<u32>,
    cursor: String,
}

impl<'a> Scan<'a> {
    /// A listing by `command` of the databases that have keys at `server` now.
    pub(crate) async fn new(command: &'a [&'a str], options: &'a [&'a str], server: &mut Server) -> Result<Self> {
        server.look().await?;
        Ok(Self { command, options, databases: server.sizes().map(|(db, _)| db).collect(), cursor: "0".into() })
    }

    /// The same in `only` one database, if that is given.
    pub(crate) fn within(mut self, only: Option<u32>) -> Self {
        self.databases.retain(|db| only.is_none_or(|only| only == *db));
        self
    }

    /// The next page, of the size that `progress` asks for, with its database.
    pub(crate) async fn next(&mut self, server: &mut Server, progress: &Progress) -> Result<Option<(u32, Vec<Bytes>)>> {
        let Some(&db) = self.databases.last() else { return Ok(None) };
        server.select(db).await?;
        let page = server.call(&[self.command, &[&self.cursor, "COUNT", &progress.page().to_string()], self.options].concat()).await?;
        let Some([Value::Bulk(next), Value::Array(names)]) = page.items() else { bail!("SCAN has an unknown reply") };
        self.cursor = String::from_utf8_lossy(next).into_owned();
        self.databases.pop_if(|_| next == "0");
        Ok(Some((db, names.iter().filter_map(Value::text).cloned().collect())))
    }
}
