//! With NOLOOP and BCAST, a client gets no invalidation while the value that it has written is still there.
//!
//! A shard reports only that a key has changed, and once for all changes of a moment. Another client may have written directly after this
//! one. So weft remembers what the client has written, and reads the key when the shard reports a change. After the client has read the
//! key, it gets every invalidation again.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use sha1_smol::{Digest, Sha1};
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::route::Place;
use weft_shards::upstream::call;

use super::{Invalidation, Tracker};

/// What a client knows of the keys that it has written and not read since.
#[derive(Default)]
pub(super) struct Own(HashMap<Bytes, Left>);

/// What a client knows of a key in a database.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Left {
    db: u32,
    /// Of the value that the client has written. `None`: the key is gone, and the client was told so.
    digest: Option<Digest>,
}

/// Keys that a client has written, each with what it has left there.
pub(super) type Written = Vec<(Bytes, Left)>;

impl Own {
    /// The keys in `news` that the client has not written, and those that it has. `None` if it has written none of them.
    pub(super) fn without(&self, news: &Invalidation) -> Option<(Vec<Bytes>, Written)> {
        let Invalidation::Keys(keys) = news else { return None };
        let own: Vec<_> = keys.iter().filter_map(|key| Some((key.clone(), *self.0.get(key)?))).collect();
        let others = || keys.iter().filter(|key| !self.0.contains_key(*key)).cloned().collect();
        (!own.is_empty()).then(|| (others(), own))
    }
}

impl Tracker {
    /// Client `id` has replaced these keys of database `db` by these values.
    pub(in crate::tracking) fn has_left(&self, id: u64, db: u32, replaced: &[(Bytes, Bytes)]) {
        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&id) else { return };
        for (key, value) in replaced {
            client.own.0.remove(key);
            if client.own.0.len() >= KEYS_MAX {
                client.own.0.clear();
            }
            // Reading a larger one costs weft more than an invalidation too many costs the client.
            if value.len() <= VALUE_BYTES_MAX {
                client.own.0.insert(Bytes::copy_from_slice(key), Left { db, digest: Some(Sha1::from(value).digest()) });
            }
        }
    }

    /// Client `id`, which uses BCAST, is about to read `keys`.
    pub(in crate::tracking) fn reads(&self, id: u64, keys: &[Bytes]) {
        let mut state = self.state.borrow_mut();
        if let Some(client) = state.clients.get_mut(&id).filter(|client| !client.own.0.is_empty()) {
            client.own.0.retain(|key, _| !keys.contains(key));
        }
    }

    /// Tells client `id` about those of `keys` that no longer have the value it has written.
    pub(super) fn look(&self, id: u64, keys: Written) {
        let Some(me) = self.me.upgrade() else { return };
        // The task ends with the shards' replies, or with their connections.
        tokio::task::spawn_local(async move {
            for (key, left) in keys {
                let now = me.left(&key, left.db).await;
                if now != Some(left) {
                    me.tell_of_own(id, key, now);
                }
            }
        });
    }

    /// What is at `key` now. `None` if the shard does not tell, or the value is no string.
    async fn left(&self, key: &Bytes, db: u32) -> Option<Left> {
        let node = self.upstreams.primary(Place::of(&self.upstreams.map(), db, key)?.shard)?;
        let replies = call(&node.shared(db, Proto::Resp2), &[Request::new(&[b"GET", &key[..]])]).await.ok()?;
        match Value::parse(replies.first()?).ok()? {
            Value::Bulk(value) => Some(Left { db, digest: Some(Sha1::from(value).digest()) }),
            Value::Null => Some(Left { db, digest: None }),
            _ => None,
        }
    }

    fn tell_of_own(&self, id: u64, key: Bytes, now: Option<Left>) {
        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&id) else { return };
        if now.is_some() && client.own.0.get(&key).copied() == now {
            // The client has written again meanwhile.
            return;
        }
        // Reading a key that has expired makes the shard report it once more.
        let gone = now.filter(|left| left.digest.is_none() && client.deferred.is_none() && client.own.0.contains_key(&key));
        client.own.0.remove(&key);
        client.own.0.extend(gone.map(|left| (key.clone(), left)));
        let news = Invalidation::Keys(Arc::new([key]));
        match &mut client.deferred {
            Some(deferred) => deferred.add(&news),
            None => self.pass(&mut state, id, &news),
        }
    }
}

/// When a client has written more keys without reading them, weft forgets them, and the client gets all invalidations.
const KEYS_MAX: usize = 1024;

const VALUE_BYTES_MAX: usize = 16 * 1024;
