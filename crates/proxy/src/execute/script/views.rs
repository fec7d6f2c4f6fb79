//! KEYS, SCAN, DBSIZE and RANDOMKEY inside a script that runs on copies.
//!
//! Such a script has only the copies of its keys around it. So when it asks about all keys, weft collects the answer and runs the script
//! again with it. As outside scripts, the shards do not answer at the same instant, and weft's own keys are hidden.

use bytes::Bytes;
use weft_redis::resp::{Info, Proto, Request, Value, is_error};
use weft_routing::route;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_scripts::room;
use weft_txn::ExecError;

use crate::execute::Services;

impl Services {
    /// The answer to the question `name` about database `db`. The shim puts a command, a type and a pattern into `name`.
    pub(crate) async fn view(&self, db: u32, name: &[u8]) -> Result<Vec<Bytes>, ExecError> {
        let words: Vec<&[u8]> = name.splitn(3, |byte| *byte == b' ').collect();
        let [command, kind, pattern] = words[..] else { return Err(ExecError::Unreachable) };
        // Every shard gets the question, and the sample of the clients' commands does not include it.
        for shard in self.upstreams.map().shards() {
            self.counts.add_shard_requests(&shard.name, 1);
        }
        let request = match command {
            b"dbsize" => {
                let keyspaces = self.engine.keyspace.keyspaces(Some(db)).await?;
                let counts = keyspaces.iter().flat_map(|keyspace| Info::new(keyspace).databases()).filter(|(other, _)| *other == db);
                return Ok(vec![counts.map(|(_, count)| count).sum::<i64>().to_string().into()]);
            }
            b"randomkey" => Request::new(&["EVAL", SAMPLE, "0"]),
            _ if kind.is_empty() => Request::new(&[&b"KEYS"[..], pattern]),
            _ => return self.scan_all(db, kind, pattern).await,
        };
        let replies = self.engine.keyspace.between_handovers(|| self.engine.shards.every_shard(&request, db, Proto::Resp2)).await?;
        // KEYS may be renamed.
        if command == b"keys" && replies.iter().any(|reply| is_error(reply)) {
            return self.scan_all(db, kind, pattern).await;
        }
        room::afford(room::of_elements(&replies)).await?;
        let told = |reply: &Bytes| Value::parse(reply).ok().filter(|value| value.error().is_none());
        let replies = replies.iter().map(|reply| told(reply).ok_or_else(|| ExecError::Refused(reply.clone())));
        let replies = replies.collect::<Result<Vec<Value>, ExecError>>()?;
        let map = self.upstreams.map();
        let mut names: Vec<Bytes> = map.ids().zip(&replies).flat_map(|(shard, names)| users_own(&map, shard, names)).collect();
        if command == b"randomkey" {
            fastrand::shuffle(&mut names);
        }
        Ok(names)
    }

    /// The names that SCAN finds, for values of one `kind` unless that is empty.
    async fn scan_all(&self, db: u32, kind: &[u8], pattern: &[u8]) -> Result<Vec<Bytes>, ExecError> {
        let (shards, mut names): (Vec<ShardId>, _) = (self.upstreams.map().ids().collect(), Vec::new());
        let mut bytes = 0;
        for shard in shards {
            let mut cursor = Bytes::from_static(b"0");
            loop {
                let words = [&b"SCAN"[..], &cursor, b"MATCH", pattern, b"COUNT", b"1000", b"TYPE", kind];
                let request = Request::new(&words[..words.len() - if kind.is_empty() { 2 } else { 0 }]);
                let reply = self.engine.shards.one_shard(shard, &request, db, Proto::Resp2).await?;
                bytes += reply.len();
                room::afford(bytes + names.len() * room::ELEMENT_BYTES).await?;
                let page = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
                let Some([next, found]) = page.items() else { return Err(ExecError::Refused(reply)) };
                names.extend(users_own(&self.upstreams.map(), shard, found));
                cursor = next.text().cloned().ok_or(ExecError::Unreachable)?;
                if cursor == "0" {
                    break;
                }
            }
        }
        // SCAN may return a key twice.
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }
}

fn users_own(map: &SlotMap, shard: ShardId, names: &Value) -> impl Iterator<Item = Bytes> {
    names.items().unwrap_or_default().iter().filter_map(|name| name.text().cloned()).filter(move |name| !route::is_hidden(map, shard, name))
}

/// Some keys of a shard.
const SAMPLE: &str = "#!lua flags=no-writes\n\
    local names = {}\n\
    for at = 1, 16 do names[at] = redis.call('RANDOMKEY') or nil end\n\
    return names";
