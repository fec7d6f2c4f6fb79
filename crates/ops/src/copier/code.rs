//! The functions and scripts that clients have loaded. They travel as text, which every version reads.
//!
//! A server never shows the text of a script. So only those are known that a client has sent through a weft, which stores them.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use weft_redis::resp::{Request, Value};
use weft_routing::route::Place;
use weft_scripts::sandbox::source;
use weft_txn::{internal_keys, part};

use super::{Server, Servers};
use crate::job::Lasting;

/// Texts by their names or digests.
type Texts = BTreeMap<Bytes, Bytes>;

/// What some servers have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Code {
    pub(crate) libraries: Texts,
    /// Each of their functions as the script that weft runs for it.
    pub(crate) functions: Vec<Bytes>,
    /// The scripts of SCRIPT LOAD, and the last ones of EVAL.
    pub(crate) loaded: Texts,
    pub(crate) run: Texts,
}

impl Code {
    /// Reads what `source` has now. The scripts that it had before are not sent again.
    pub(crate) async fn read(&mut self, source: &mut Servers) -> Result<()> {
        let first = source.owner(b"")?;
        self.read_functions(&mut source.all[first]).await?;
        for (which, texts) in [("loaded", &mut self.loaded), ("run", &mut self.run)] {
            let (key, mut before) = (key(source, which)?, std::mem::take(texts));
            for digest in source.call(0, &[b"HKEYS", &key]).await?.items().unwrap_or_default().iter().filter_map(Value::text) {
                let text = match before.remove(digest) {
                    None => source.call(0, &[b"HGET", &key, digest]).await?.text().map(|text| Bytes::copy_from_slice(text)),
                    known => known,
                };
                texts.extend(text.map(|text| (digest.clone(), text)));
            }
        }
        Ok(())
    }

    /// Reads only the functions, of `server`.
    pub(crate) async fn read_functions(&mut self, server: &mut Server) -> Result<()> {
        let list = match server.call(&["FUNCTION", "LIST", "WITHCODE"]).await {
            Err(error) if error.is::<Lasting>() && server.number("number_of_libraries") == 0 => Value::Null,
            list => list.context("cannot read the functions")?,
        };
        self.libraries = source::libraries(&list).collect();
        self.functions = source::functions(&list).map(|function| function.text().clone()).collect();
        Ok(())
    }

    /// What to take `target` to have got, if an earlier attempt has written there. No text is relied on, because a server may have restarted.
    pub(crate) async fn left_at(target: &mut Servers) -> Result<Self> {
        let mut this = Self::default();
        this.read(target).await?;
        [&mut this.libraries, &mut this.loaded, &mut this.run].into_iter().flat_map(Texts::values_mut).for_each(Bytes::clear);
        Ok(this)
    }

    /// Gives it to `target`, which has got `before`.
    pub(crate) async fn write(&self, before: &Self, target: &mut Servers) -> Result<()> {
        target.each(async |_, server| self.load(before, server).await).await?;
        for (which, texts, before) in [("loaded", &self.loaded, &before.loaded), ("run", &self.run, &before.run)] {
            let key = key(target, which)?;
            for digest in before.keys().filter(|digest| !texts.contains_key(*digest)) {
                target.call(0, &[b"HDEL", &key, digest]).await?;
            }
            for (digest, text) in news(texts, before) {
                target.call(0, &[b"HSET", &key, digest, text]).await?;
            }
        }
        Ok(())
    }

    /// Loads it at `server`, which has got `before`.
    pub(crate) async fn load(&self, before: &Self, server: &mut Server) -> Result<()> {
        // All go first, because a function may have changed its library.
        for (name, _) in news(&before.libraries, &self.libraries) {
            server.exchange(&[Request::new(&[&b"FUNCTION"[..], b"DELETE", name])]).await?;
        }
        for (name, text) in news(&self.libraries, &before.libraries) {
            let loaded = server.call(&[&b"FUNCTION"[..], b"LOAD", b"REPLACE", text]).await;
            loaded.with_context(|| format!("cannot load the library `{}`", name.escape_ascii()))?;
        }
        for (_, text) in news(&self.loaded, &before.loaded) {
            // The store may have texts that no server takes. A proxy loads the others by itself if a server lacks them.
            server.exchange(&[Request::new(&[&b"SCRIPT"[..], b"LOAD", text])]).await?;
        }
        Ok(())
    }
}

/// Those of `texts` that `others` lacks.
fn news<'a>(texts: &'a Texts, others: &Texts) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
    texts.iter().filter(|(name, text)| others.get(*name) != Some(text))
}

fn key(servers: &Servers, which: &str) -> Result<Bytes> {
    let participant = Place::of(&servers.map, 0, b"").and_then(|place| part::participant(&servers.map, place));
    Ok(internal_keys::texts(&participant.context("a slot has no shard")?, which))
}
