//! The reply to WEFT HOTKEYS, which the console shows too.
//!
//! A hot key's name appears only if the user may read it in every database. Groups, and keys of 256 bytes or more, require permission to
//! read all keys.
//!
//! | Field | Meaning |
//! |---|---|
//! | `requests` | The commands with keys. Those in a MULTI count one by one. |
//! | `restricted` | 1 if the user may not see all names. |
//! | `keys` | The busiest keys, each with its `requests` and its `share` of all, from 0 to 1. |
//! | `groups` | The same for hash tags and the groups of affinity rules. |
//! | `lock-waits` | The keys for which requests have waited longest, each with the total in `wait-us`. |
//!
//! weft samples one command in 32, so a key needs about 100 requests to appear. It counts the first 16 keys of a command and the first 256
//! bytes of a name, in all databases together; an entry with that many has `cut`. It does not see the undeclared keys of a script.
//!
//! Waits are not sampled, and count when they end. A shard does not say which key it found locked, so such a wait counts for all of the
//! request's keys in that static shard or slot.
//!
//! Three or more names that differ only in numbers and were busy one after the other, such as a counter for each second, become one entry
//! like `hits:*`. Its `pattern` is 1, and its `shard` is that of the latest name. A name that is hot by itself has its own entry.

use std::sync::Arc;

use bytes::Bytes;
use weft_metrics::{HotKey, Metrics, ONE_IN, Ranking};
use weft_redis::resp::{Proto, ReplyWriter};

use super::sight::Sight;

/// The first `count` entries of each list, as far as they are in `sight`. Another thread builds them, because that may take milliseconds.
pub(crate) async fn reply(metrics: &Arc<Metrics>, sight: Sight, count: usize, proto: Proto) -> Bytes {
    let metrics = Arc::clone(metrics);
    let built = tokio::task::spawn_blocking(move || {
        let mut out = Vec::new();
        write(&mut ReplyWriter::new(&mut out, proto), &metrics, &sight, count);
        out
    });
    built.await.map_or(Bytes::from_static(b"-ERR the hot keys could not be listed\r\n"), Bytes::from)
}

fn write(reply: &mut ReplyWriter<'_>, metrics: &Metrics, sight: &Sight, count: usize) {
    let hot = metrics.hot_keys();
    let sees_all = sight.has_all_keys();
    reply.map(5);
    integer(reply, "requests", hot.samples * ONE_IN);
    integer(reply, "restricted", u64::from(!sees_all));
    for (title, noun, ranking) in
        [("keys", "key", Ranking::Keys), ("groups", "group", Ranking::Groups), ("lock-waits", "key", Ranking::LockWaits)]
    {
        // A group or a cut name is only a part of a key, so the user's key patterns cannot be matched against it.
        let is_visible = |key: &HotKey| sees_all || (ranking != Ranking::Groups && !key.may_be_cut() && sight.has_key(&key.name, None));
        let keys = hot.top(ranking, count, is_visible);
        reply.bulk(title.as_bytes());
        reply.array(keys.len());
        for key in keys {
            reply.map(if ranking == Ranking::LockWaits { 4 } else { 5 } + usize::from(key.may_be_cut()));
            text(reply, noun, &key.name);
            integer(reply, "pattern", u64::from(key.is_pattern));
            text(reply, "shard", key.shard.as_bytes());
            if ranking == Ranking::LockWaits {
                integer(reply, "wait-us", key.weight);
            } else {
                // A request counts twice for a pattern if it has two of its keys.
                let samples = key.weight.min(hot.samples);
                integer(reply, "requests", samples * ONE_IN);
                text(reply, "share", format!("{:.4}", samples as f64 / hot.samples as f64).as_bytes());
            }
            if key.may_be_cut() {
                integer(reply, "cut", 1);
            }
        }
    }
}

fn integer(reply: &mut ReplyWriter<'_>, name: &str, value: u64) {
    reply.bulk(name.as_bytes());
    reply.integer(value.try_into().unwrap_or(i64::MAX));
}

fn text(reply: &mut ReplyWriter<'_>, name: &str, value: &[u8]) {
    reply.bulk(name.as_bytes());
    reply.bulk(value);
}
