//! Finds and deletes the keys that a target should not have.

use anyhow::Result;
use bytes::Bytes;
use weft_redis::resp::Request;
use weft_routing::route::is_internal;
use weft_shards::topology::layout::key_text;

use super::{Scan, Servers};
use crate::job::Progress;

impl Servers {
    /// Tells that server `at` has a key that is not weft's own, if it has.
    pub(crate) async fn find_data(&mut self, at: usize) -> Result<Option<String>> {
        let (server, progress) = (&mut self.all[at], Progress::new("keys", 0, None));
        let mut scan = Scan::new(&["SCAN"], &[], server).await?;
        while let Some((db, keys)) = scan.next(server, &progress).await? {
            if let Some(key) = keys.iter().find(|key| !is_internal(key)) {
                return Ok(Some(format!("`{}` is not empty: it has {}", server.name, key_text(db, key))));
            }
        }
        Ok(None)
    }

    /// Lists all keys, and deletes those that `choose` returns. It gets the server, the database and a page of names.
    pub(crate) async fn prune(
        &mut self,
        progress: &Progress,
        choose: impl AsyncFnMut(&Self, usize, u32, Vec<Bytes>) -> Result<Vec<Bytes>>,
    ) -> Result<()> {
        self.prune_within(None, progress, choose).await
    }

    /// The same in `only` one database, if that is given.
    pub(crate) async fn prune_within(
        &mut self,
        only: Option<u32>,
        progress: &Progress,
        mut choose: impl AsyncFnMut(&Self, usize, u32, Vec<Bytes>) -> Result<Vec<Bytes>>,
    ) -> Result<()> {
        for at in 0..self.all.len() {
            let mut scan = Scan::new(&["SCAN"], &[], &mut self.all[at]).await?.within(only);
            while let Some((db, keys)) = scan.next(&mut self.all[at], progress).await? {
                progress.advance(keys.len(), keys.len()).await;
                let chosen = choose(self, at, db, keys).await?;
                self.ask(db, chosen.iter().map(|key| (at, vec![Request::new(&[&b"UNLINK"[..], key])])).collect()).await?;
            }
        }
        Ok(())
    }
}
