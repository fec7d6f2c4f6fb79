//! The two round trips of a snapshot on one connection (protocol §8). The engine and the isolation model drive them.
//!
//! The first watches the keys, and reads them. The second follows when all connections have answered the first. It checks the locks, and
//! then asks by an empty `MULTI, EXEC` whether a watched key has changed.
//!
//! If one read has seen a transaction, all of its participants were prepared before the second round trip. So a part that another read has
//! missed either still has its locks then, or has broken the watch.

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::resp::{EXEC, MULTI, is_error, write_head};
use weft_redis::slot::Slot;
use weft_routing::route::{Place, Routed};
use weft_settings::affinity::Affinity;

use super::internal_keys::{EXCLUSIVE, SHARED, write_name};
use super::path::is_redirect;
use super::{Batch, LockMode, part};

/// The reads of one connection, at any number of its server's participants.
#[derive(Default)]
pub struct Snapshot {
    /// For each batch the number of its commands, and the check of its locks.
    batches: Vec<(usize, Check)>,
}

/// An EXISTS, and how many locks it names.
struct Check {
    request: Bytes,
    locks: usize,
}

/// What the second round trip has found.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// The values of the first one count.
    Unchanged,
    /// A key was written since the first one.
    Changed,
    /// A lock is in the way.
    Locked,
    /// The server has answered this redirect.
    Moved(Bytes),
}

impl Snapshot {
    /// Appends the requests for `batch` to those of the first round trip.
    pub fn add(&mut self, batch: &Batch, requests: &mut Vec<Bytes>) {
        let keys = Vec::from_iter(batch.keys.iter().map(|lock| (&lock.key[..], lock.mode)));
        let (watch, check) = watch_and_check(batch.participant.slot(), &keys);
        requests.push(watch);
        requests.extend(batch.commands.iter().map(|command| command.request.bytes().clone()));
        self.batches.push((batch.commands.len(), check));
    }

    /// Like [`add`](Self::add) for the batch of `commands` at `place`, without building that batch.
    pub fn add_commands<'a>(
        &mut self,
        place: Place,
        affinity: &Affinity,
        commands: impl ExactSizeIterator<Item = &'a Routed> + Clone,
        requests: &mut Vec<Bytes>,
    ) {
        let mut keys = SmallVec::<(&[u8], LockMode), 8>::new();
        for command in commands.clone() {
            part::for_each_lock(affinity, command, |name, mode| keys.push((name, mode)));
        }
        // The strongest mode of a key sorts first, and is kept.
        keys.sort_unstable_by(|one, other| one.0.cmp(other.0).then(other.1.cmp(&one.1)));
        keys.dedup_by_key(|(name, _)| *name);
        let (watch, check) = watch_and_check(place.slot, &keys);
        self.batches.push((commands.len(), check));
        requests.push(watch);
        requests.extend(commands.map(|command| command.request.bytes().clone()));
    }

    /// The replies to the commands, from those of the first round trip. The error is a redirect, or the refusal of a WATCH.
    pub fn values(&self, replies: Vec<Bytes>) -> Result<Vec<Bytes>, Bytes> {
        if let Some(redirect) = replies.iter().find(|reply| is_redirect(reply)) {
            return Err(redirect.clone());
        }
        let (mut values, mut replies) = (Vec::with_capacity(replies.len() / 2), replies.into_iter());
        for (commands, _) in &self.batches {
            if let Some(refusal) = replies.next().filter(|watched| is_error(watched)) {
                return Err(refusal);
            }
            values.extend(replies.by_ref().take(*commands));
        }
        Ok(values)
    }

    /// The requests of the second round trip. The checks name keys, so that a slot that has moved away answers with a redirect. They stand
    /// before MULTI, because a server that is out of memory accepts no command after it.
    pub fn last_look(&self) -> Vec<&Bytes> {
        self.batches.iter().map(|(_, check)| &check.request).chain([&MULTI, &EXEC]).collect()
    }

    /// How many locks each check of the second round trip names.
    pub fn lock_counts(&self) -> impl Iterator<Item = usize> {
        self.batches.iter().map(|(_, check)| check.locks)
    }
}

/// Encodes the WATCH of `keys`, and the EXISTS of the locks that conflict with them. Both share one buffer.
fn watch_and_check(slot: Option<Slot>, keys: &[(&[u8], LockMode)]) -> (Bytes, Check) {
    let exclusive = keys.iter().filter(|(_, mode)| *mode != LockMode::Shared).count();
    let lock_count = keys.len().max(1) + exclusive;
    let key_bytes: usize = keys.iter().map(|(key, _)| key.len()).sum();
    let mut out = Vec::with_capacity(2 * key_bytes + FRAMING_BYTES * (1 + lock_count));

    write_head(&mut out, b'*', 1 + lock_count);
    out.extend_from_slice(b"$6\r\nEXISTS\r\n");
    let locks_start = out.len();
    for (key, mode) in keys {
        write_name(&mut out, slot, EXCLUSIVE, key);
        if *mode != LockMode::Shared {
            write_name(&mut out, slot, SHARED, key);
        }
    }
    if keys.is_empty() {
        // WATCH and EXISTS need a key in the participant's slot.
        write_name(&mut out, slot, EXCLUSIVE, b"");
    }
    let check_end = out.len();

    // A script may read keys that it does not name, and only the lock of their group stands for them.
    let watched_locks = if exclusive > 0 || keys.is_empty() { lock_count } else { 0 };
    write_head(&mut out, b'*', 1 + keys.len() + watched_locks);
    out.extend_from_slice(b"$5\r\nWATCH\r\n");
    for (key, _) in keys {
        write_head(&mut out, b'$', key.len());
        out.extend_from_slice(key);
        out.extend_from_slice(b"\r\n");
    }
    if watched_locks > 0 {
        out.extend_from_within(locks_start..check_end);
    }
    let mut watch = Bytes::from(out);
    let request = watch.split_to(check_end);
    (watch, Check { request, locks: lock_count })
}

/// About what the two requests need for their names, and for each key apart from its text.
const FRAMING_BYTES: usize = 36;

impl Found {
    /// Reads the replies to [`Snapshot::last_look`].
    pub fn of(replies: &[Bytes]) -> Self {
        let [checks @ .., _, executed] = replies else { return Self::Changed };
        match checks.iter().position(|check| check != ":0\r\n") {
            Some(at) if is_redirect(&checks[at]) => Self::Moved(checks[at].clone()),
            Some(_) => Self::Locked,
            None if executed == "*0\r\n" => Self::Unchanged,
            None => Self::Changed,
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::command::{self, Keys};
    use weft_redis::resp::{Proto, Request};
    use weft_routing::slot_map::ShardId;

    use super::*;
    use crate::protocol::lock::named;
    use crate::protocol::{LockKeys, Participant, guarded, internal_keys};

    #[test]
    fn commands_and_their_batch_watch_and_check_the_same_names() {
        let affinity = Affinity::new(vec!["app:{user}:*".parse().unwrap()]);
        for at in ["a/0", "s77"].map(|name| name.parse::<Participant>().unwrap()) {
            for line in ["GET k", "MGET b app:1:x {t}a b {t}b", "EVAL_RO s 2 {t}a {t}", "EVAL_RO s 0"] {
                let request = Request::new(&Vec::from_iter(line.split(' ')));
                let spec = command::lookup(&request).unwrap();
                let mut keys = Keys::new();
                command::keys(spec, &request, &mut keys).unwrap();
                let read = Routed::new(spec, request, Place { slot: at.slot(), shard: ShardId::new(0), db: 0 }, keys);
                let batch = part::batch(at.clone(), &affinity, [&read].into_iter(), &[], Proto::Resp2);
                let mut watched = Vec::from_iter(batch.keys.iter().map(|lock| lock.key.clone()));
                if watched.is_empty() {
                    watched.push(internal_keys::exclusive_lock(&at, b""));
                } else if read.is_script() {
                    watched.extend(guarded::locks(&at, &batch.keys));
                }

                let mut snapshot = Snapshot::default();
                let mut requests = Vec::new();
                snapshot.add(&batch, &mut requests);
                snapshot.add_commands(read.place, &affinity, [&read].into_iter(), &mut requests);
                let first = [named(b"WATCH", watched.iter()).into_bytes(), read.request.into_bytes()];
                assert_eq!(requests, [first.clone(), first].concat(), "{line}");
                let check = LockKeys::against(&batch).exists().into_bytes();
                assert_eq!(snapshot.last_look(), [&check, &check, &MULTI, &EXEC], "{line}");
            }
        }
    }
}
