//! Finishes the pending transactions of a backup.
//!
//! At sealed shards their commands go through a proxy, because a script may use keys that it does not declare. At shards that serve they
//! run on drafts, which scripts cannot. Both need a [`Shift`]: INCR of a key that has expired since the cut would make one that never expires.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Result, ensure};
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use weft_redis::command::{self, Handling};
use weft_redis::dump;
use weft_redis::resp::Request;
use weft_settings::config::Config;
use weft_shards::topology::layout::key_text;

use super::log::keys_of;
use super::plan::Draft;
use super::scratch::Scratch;
use super::shift::Shift;
use super::{Selection, Target, proxy};
use crate::backup::pending::without_spares;
use crate::copier::{Entry, Trial};
use crate::job::{say, unix_ms};

/// The pending commands of a backup.
#[derive(Default)]
pub(super) struct Replay {
    parts: Vec<Part>,
    /// The keys of the selected commands, each with a number.
    keys: HashMap<(u32, Bytes), usize>,
}

/// What a transaction has locked and staged at one participant.
#[derive(Default)]
struct Part {
    locked: Vec<(u32, Bytes)>,
    commands: Vec<(u32, Vec<Bytes>)>,
}

/// Keys with their databases.
type States = Vec<(u32, Entry)>;

impl Replay {
    pub(super) fn len(&self) -> usize {
        self.commands().count()
    }

    pub(super) fn lock(&mut self, db: u32, key: Bytes) {
        let mut part = self.parts.pop_if(|part| part.commands.is_empty()).unwrap_or_default();
        part.locked.push((db, key));
        self.parts.push(part);
    }

    pub(super) fn add(&mut self, db: u32, words: Vec<Bytes>) {
        let mut part = self.parts.pop().unwrap_or_default();
        part.commands.push((db, words));
        self.parts.push(part);
    }

    /// Keeps the commands on which the keys of `selection` depend. Fails if the target is `lacking` one.
    pub(super) fn select(&mut self, selection: &Selection, lacking: &BTreeSet<Bytes>) -> Result<()> {
        for part in self.parts.iter_mut().rev() {
            // A backup that version 0.7.0 has taken beside this one has the commands as they were staged.
            let mut commands = Vec::new();
            for alike in std::mem::take(&mut part.commands).chunk_by(|one, next| one.0 == next.0) {
                let plain = without_spares(alike.iter().map(|(_, words)| words.clone()).collect())?;
                commands.extend(plain.into_iter().map(|words| (alike[0].0, words)));
            }
            for (db, words) in commands.into_iter().rev() {
                let (named, are_all) = keys_of(&words);
                let keys = if are_all { named.iter().map(|(at, _)| (db, words[*at].clone())).collect() } else { part.locked.clone() };
                if keys.iter().any(|key| selection.has(key.0, &key.1) || self.keys.contains_key(key)) {
                    ensure!(
                        !lacking.contains(&words[0]),
                        "a transaction of the backup needs {}, which these servers lack",
                        words[0].escape_ascii()
                    );
                    for key in keys {
                        let number = self.keys.len();
                        self.keys.entry(key).or_insert(number);
                    }
                    part.commands.push((db, words));
                }
            }
            part.commands.reverse();
        }
        Ok(())
    }

    /// The keys of the selected commands, each with its database.
    pub(super) fn keys(&self) -> impl Iterator<Item = &(u32, Bytes)> {
        self.keys.keys()
    }

    pub(super) fn uses(&self, db: u32, key: &Bytes) -> bool {
        !self.keys.is_empty() && self.keys.contains_key(&(db, key.clone()))
    }

    /// Tells `trial` what the commands need.
    pub(super) fn tell(&self, trial: &mut Trial) {
        for (db, words) in self.commands() {
            trial.databases.insert(db);
            restored(words, 0).inspect(|(entry, _)| trial.note(db, entry));
        }
    }

    /// Fails unless all commands can run on drafts.
    pub(super) fn ensure_declared(&self) -> Result<()> {
        for (part, (db, key)) in self.parts.iter().filter_map(|part| Some((part, part.locked.last()?))) {
            ensure!(
                part.commands.iter().all(|(_, words)| keys_of(words).1),
                "a pending transaction with {} may use keys that it does not name; restore into an empty server, and from a backup of that",
                key_text(*db, key)
            );
        }
        Ok(())
    }

    /// What the commands make of `states` as of the cut at `time`. They run at `target`, the sealed shards of `config`, and leave no key.
    pub(super) async fn run_in_place(
        &self,
        states: States,
        time: u64,
        serve: proxy::Serve,
        config: &Config,
        target: &mut Target,
    ) -> Result<States> {
        if self.keys.is_empty() {
            return Ok(states);
        }
        let (mut shift, mut results) = (Shift::new(time, unix_ms() + MARGIN_MS), Vec::new());
        for (db, entry) in states {
            target.put(db, vec![shift.entry(entry)]).await?;
        }
        proxy::through(serve, config, async |proxy| self.send(proxy, target, &mut shift).await).await?;
        for (db, key) in self.keys.keys() {
            results.extend(target.servers.read(*db, &mut vec![key.clone()]).await?.pop().map(|entry| (*db, shift.back(entry))));
            target.put(*db, vec![Entry::absent(key.clone())]).await?;
        }
        Ok(results)
    }

    /// The same on drafts.
    pub(super) async fn run_on_drafts(&self, states: States, time: u64, target: &mut Target) -> Result<States> {
        let (mut scratch, mut results) = (Scratch::new(Shift::new(time, unix_ms() + MARGIN_MS)), Vec::new());
        let draft = |db, key: &Bytes| Draft { number: self.keys[&(db, key.clone())], beside: b"" };
        for (db, entry) in states {
            scratch.put(draft(db, &entry.key), entry, target).await?;
        }
        for (db, words) in self.commands() {
            let keys = Vec::from_iter(keys_of(words).0.into_iter().map(|(at, _)| (at, draft(db, &words[at]))));
            let first = keys[0].1;
            if let Some((entry, replaces)) = restored(words, time) {
                let former = scratch.take(&mut vec![(db, &entry.key, first)], target).await?.remove(0).1;
                scratch.put(first, if replaces || former.dump.is_empty() { entry } else { former }, target).await?;
            } else {
                // As in its transaction, it does not block, and may fail.
                let requests = vec![Request::new(&["MULTI"]), scratch.request(words.to_vec(), &keys), Request::new(&["EXEC"])];
                scratch.run(first, requests, target).await?;
            }
        }
        let mut wanted = Vec::from_iter(self.keys.keys().map(|(db, key)| (*db, key, draft(*db, key))));
        while !wanted.is_empty() {
            results.extend(scratch.take(&mut wanted, target).await?);
        }
        Ok(results)
    }

    fn commands(&self) -> impl Iterator<Item = (u32, &[Bytes])> {
        self.parts.iter().flat_map(|part| &part.commands).map(|(db, words)| (*db, &words[..]))
    }

    async fn send(&self, proxy: &mut MultiplexedConnection, target: &mut Target, shift: &mut Shift) -> Result<()> {
        for (db, words) in self.commands() {
            redis::cmd("SELECT").arg(db).exec_async(proxy).await?;
            if let Some((entry, replaces)) = restored(words, shift.cut) {
                // This also waits for the commands before.
                if !redis::cmd("EXISTS").arg(&entry.key[..]).query_async::<bool>(proxy).await? || replaces {
                    target.put(db, vec![shift.entry(entry)]).await?;
                }
                continue;
            }
            let mut command = proxy::command(&shift.command(words));
            let may_block = command::named(&words[0].to_ascii_lowercase()).is_some_and(|spec| spec.handling == Handling::Blocking);
            if may_block {
                redis::cmd("MULTI").exec_async(proxy).await?;
                std::mem::replace(&mut command, redis::cmd("EXEC")).exec_async(proxy).await?;
            }
            if let Err(error) = command.exec_async(proxy).await {
                let told = format!("the pending {} answers {}", words[0].escape_ascii(), error.to_string().escape_debug());
                ensure!(error.code().is_some_and(|code| !UNAPPLIED.split(' ').any(|prefix| code.starts_with(prefix))), told);
                say(&format!("warning: {told}, as a command in a transaction may"));
            }
        }
        Ok(())
    }
}

/// What `words` writes at `time` if it is a RESTORE, and whether it replaces a key. The target may need commands for its DUMP.
fn restored(words: &[Bytes], time: u64) -> Option<(Entry, bool)> {
    let [name, key, ttl, dump, options @ ..] = words else { return None };
    let has = |option: &str| options.iter().any(|word| word.eq_ignore_ascii_case(option.as_bytes()));
    let ttl: u64 = str::from_utf8(ttl).ok().filter(|_| name.eq_ignore_ascii_case(b"RESTORE"))?.parse().ok()?;
    let expiry = if ttl == 0 || has("ABSTTL") { ttl } else { ttl.saturating_add(time) };
    // A client may have sent anything as a DUMP.
    let (body, checksum) = dump.split_last_chunk()?;
    let is_intact = dump::checksum(body) == *checksum;
    is_intact.then(|| (Entry { expiry, dump: dump.clone(), ..Entry::absent(key.clone()) }, has("REPLACE")))
}

/// The beginnings of errors that come from the servers' state, and not from the command.
const UNAPPLIED: &str =
    "TXN UNAVAILABLE UNKNOWN LOCKWAIT EXECABORT CROSS OOM NOPERM NOREPLICAS MISCONF READONLY LOADING CLUSTERDOWN TRYAGAIN";

/// The commands take less than this.
const MARGIN_MS: u64 = 600_000;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn commands_that_were_backed_up_as_staged_name_no_internal_key() {
        let words = |command: &'static str| Vec::from_iter(command.split(' ').map(Bytes::from));
        let mut replay = Replay::default();
        replay.lock(3, "a".into());
        replay.add(3, words("RESTORE __weft:c:1: 0 x"));
        replay.add(3, words("RENAME __weft:c:1: a"));

        replay.select(&Selection { patterns: Vec::new(), databases: Vec::new() }, &BTreeSet::new()).unwrap();

        let (unlink, restore) = (words("UNLINK a"), words("RESTORE a 0 x"));
        assert_eq!(Vec::from_iter(replay.commands()), [(3, &unlink[..]), (3, &restore[..])]);
    }
}
