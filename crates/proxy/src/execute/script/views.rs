//! KEYS, SCAN, DBSIZE and RANDOMKEY inside a script that runs on copies.
//!
//! Such a script has only the copies of its keys around it. So when it asks about all keys, weft collects the answer and runs the script
//! again with it. As outside scripts, the shards do not answer at the same instant, and weft's own keys are hidden.
//!
//! PUBSUB, and a PUBLISH whose reply the script uses, get their answers in the same way. Those are about the subscribers of all wefts.

use bytes::Bytes;
use weft_copies::{CrossShardCommand, room};
use weft_redis::command;
use weft_redis::resp::{Proto, Request, Value, parse_number};
use weft_routing::plan::Pending;
use weft_routing::route;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_txn::{ExecError, Filter};

use crate::execute::Services;
use crate::scripts::unrefused;

impl Services {
    /// Gives a script the views with these `names`, which its last run has lacked. Returns whether that run has guessed all of them right.
    pub(crate) async fn give_views(&self, command: &mut CrossShardCommand, names: Vec<Bytes>) -> Result<bool, ExecError> {
        let known = command.views.len();
        let mut are_guessed = true;
        for name in names {
            let view = self.view(command.db, &name).await?;
            match name_of_guess(&name) {
                Some(guess_name) => {
                    let guess = command.views[..known].iter().rfind(|(name, _)| *name == guess_name);
                    let guessed = guess.and_then(|(_, guess)| guess.last()).map_or(&b"0"[..], |count| count);
                    are_guessed &= view.last().is_some_and(|count| count == guessed);
                    command.views.push((guess_name, view.clone().into()));
                }
                None => are_guessed = false,
            }
            command.views.push((name, view.into()));
        }
        Ok(are_guessed)
    }

    /// The answer to the question `name` about database `db`. The sandbox puts a command, a type and a pattern into `name`. The command of
    /// a SCAN also has its cursor, its count and its round.
    async fn view(&self, db: u32, name: &[u8]) -> Result<Vec<Bytes>, ExecError> {
        let words: Vec<&[u8]> = name.splitn(3, |byte| *byte == b' ').collect();
        let [command, kind, pattern] = words[..] else { return Err(ExecError::Unreachable) };
        if is_about_subscribers(name) {
            return self.subscribers_view(kind, pattern).await;
        }
        let keyspace = &self.engine.keyspace;
        keyspace.refuse_shared(&String::from_utf8_lossy(command.split(|byte| *byte == b':').next().unwrap_or_default()))?;
        // Every shard gets the question, and the sample of the clients' commands does not include it.
        for shard in self.upstreams.map().shards() {
            self.counts.add_shard_requests(&shard.name, 1);
        }
        match command {
            b"dbsize" => Ok(vec![keyspace.size(db, true).await?.to_string().into()]),
            b"randomkey" => {
                let sample = Request::new(&["EVAL", SAMPLE, "0"]);
                let mut names = keyspace.estimate(|| self.names_of_all_shards(db, &sample)).await?;
                fastrand::shuffle(&mut names);
                Ok(names)
            }
            b"keys" => self.all_names(db, pattern).await,
            _ => {
                let words = Vec::from_iter(command.split(|byte| *byte == b':'));
                let [_, cursor, count, round] = words[..] else { return Err(ExecError::Unreachable) };
                let (count, round) = parse_number(count).zip(parse_number(round)).ok_or(ExecError::Unreachable)?;
                self.scan_view(Filter { db, pattern, kind }, count, cursor, round).await
            }
        }
    }

    /// The strings and numbers in the reply to `command`, which is PUBLISH, SPUBLISH or a subcommand of PUBSUB. Nothing is published.
    async fn subscribers_view(&self, command: &[u8], argument: &[u8]) -> Result<Vec<Bytes>, ExecError> {
        let request = match command {
            b"publish" | b"spublish" => {
                return Ok(vec![self.pubsub.receivers(&Request::new(&[command, argument])).await?.to_string().into()]);
            }
            b"numpat" => Request::new(&[b"PUBSUB", command]),
            _ => Request::new(&[b"PUBSUB", command, argument]),
        };
        let spec = command::lookup(&request).map_err(|_| ExecError::Unreachable)?;
        let reply = self.pubsub.run(Pending { spec, request }, Proto::Resp2).await?;
        room::afford(room::of_elements(std::slice::from_ref(&reply))).await?;
        let value = unrefused(reply)?;
        let word = |element: &Value| element.integer().map(|number| number.to_string().into()).or_else(|| element.text().cloned());
        Ok(value.items().unwrap_or(std::slice::from_ref(&value)).iter().filter_map(word).collect())
    }

    /// The names that match `pattern`.
    async fn all_names(&self, db: u32, pattern: &[u8]) -> Result<Vec<Bytes>, ExecError> {
        let request = Request::new(&[&b"KEYS"[..], pattern]);
        match self.engine.keyspace.while_still(|| self.names_of_all_shards(db, &request)).await {
            Ok(Some(names)) => Ok(names),
            // Slots are moving, or KEYS is renamed.
            Ok(None) | Err(ExecError::Refused(_)) => self.scan_all(Filter { db, pattern, kind: b"" }).await,
            Err(error) => Err(error),
        }
    }

    /// The names with which the shards answer `request`.
    async fn names_of_all_shards(&self, db: u32, request: &Request) -> Result<Vec<Bytes>, ExecError> {
        let replies = self.engine.shards.every_shard(request, db, Proto::Resp2).await?;
        room::afford(room::of_elements(&replies)).await?;
        let replies = replies.into_iter().map(unrefused).collect::<Result<Vec<_>, _>>()?;
        let map = self.upstreams.map();
        Ok(map.ids().zip(&replies).flat_map(|(shard, names)| users_own(&map, shard, names)).collect())
    }
}

/// Whether the question `name` is about subscribers, and not about keys.
pub(crate) fn is_about_subscribers(name: &[u8]) -> bool {
    name.starts_with(b"pubsub ")
}

/// If the view `name` ends with a count of subscribers: the name of the view that `subscribers.lua` takes when it lacks such a one.
fn name_of_guess(name: &Bytes) -> Option<Bytes> {
    let command = name.strip_prefix(b"pubsub ")?.split(|byte| *byte == b' ').next()?;
    (!command.ends_with(b"channels")).then(|| name.slice(.."pubsub ".len() + command.len()))
}

/// Those of `names`, an array from `shard`, that clients may see.
pub(super) fn users_own(map: &SlotMap, shard: ShardId, names: &Value) -> impl Iterator<Item = Bytes> {
    names.items().unwrap_or_default().iter().filter_map(|name| name.text().cloned()).filter(move |name| !route::is_hidden(map, shard, name))
}

/// Some keys of a shard.
const SAMPLE: &str = "#!lua flags=no-writes\n\
    local names = {}\n\
    for at = 1, 16 do names[at] = redis.call('RANDOMKEY') or nil end\n\
    return names";
