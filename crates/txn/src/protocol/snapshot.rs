//! The two round trips of a snapshot on one connection (protocol §8). The engine and the isolation model drive them.
//!
//! The first watches the keys, and reads them. The second follows when all connections have answered the first. It checks the locks, and
//! then asks by an empty `MULTI, EXEC` whether a watched key has changed.
//!
//! If one read has seen a transaction, all of its participants were prepared before the second round trip. So a part that another read has
//! missed either still has its locks then, or has broken the watch.

use bytes::Bytes;
use weft_redis::resp::{EXEC, MULTI};

use super::lock::named;
use super::path::is_redirect;
use super::{Batch, KeyLock, LockKeys};

/// The reads of one connection, at any number of its server's participants.
#[derive(Default)]
pub struct Snapshot {
    /// For each batch the number of its commands, and the check of its locks.
    batches: Vec<(usize, Bytes)>,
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
        let locks = LockKeys::against(batch);
        // A script may read keys that it does not name, and only the lock of their group stands for them. WATCH needs some key, too.
        let watch = match batch.keys.is_empty() || batch.keys.iter().any(KeyLock::is_exclusive) {
            true => locks.watch_with(&batch.keys),
            false => named(b"WATCH", batch.keys.iter().map(|lock| &lock.key)),
        };
        requests.push(watch.into_bytes());
        requests.extend(batch.commands.iter().map(|command| command.request.bytes().clone()));
        self.batches.push((batch.commands.len(), locks.exists().into_bytes()));
    }

    /// The replies to the commands, from those of the first round trip. The error is a redirect, or the refusal of a WATCH.
    pub fn values(&self, replies: Vec<Bytes>) -> Result<Vec<Bytes>, Bytes> {
        if let Some(redirect) = replies.iter().find(|reply| is_redirect(reply)) {
            return Err(redirect.clone());
        }
        let (mut values, mut replies) = (Vec::with_capacity(replies.len() / 2), replies.into_iter());
        for (commands, _) in &self.batches {
            if let Some(refusal) = replies.next().filter(|watched| watched.starts_with(b"-")) {
                return Err(refusal);
            }
            values.extend(replies.by_ref().take(*commands));
        }
        Ok(values)
    }

    /// The requests of the second round trip. The checks name keys, so that a slot that has moved away answers with a redirect. They stand
    /// before MULTI, because a server that is out of memory accepts no command after it.
    pub fn last_look(&self) -> Vec<&Bytes> {
        self.batches.iter().map(|(_, check)| check).chain([&MULTI, &EXEC]).collect()
    }
}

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
