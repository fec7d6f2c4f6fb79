//! The keys and commands of a committed transaction, as the journal keeps them: in one allocation, which holds no client's buffer.

use bytes::{Buf as _, BufMut as _, Bytes};
use weft_redis::resp::Request;

use crate::protocol::{Batch, Command, KeyLock, Kind, LockMode, Participant};
use crate::step::ParticipantDriver;

/// For each participant its keys. If all commands only add, also these with their replies.
#[derive(Default)]
pub(super) struct PackedParts(Box<[u8]>);

impl PackedParts {
    /// The parts of `members`, which have answered `replies`. The commands are left out first if there is no `room` for all.
    pub(super) fn of(members: &[ParticipantDriver], replies: &[i64], room: usize) -> Self {
        let may_repeat = !replies.is_empty() && members.iter().all(|member| !member.rests_on_reads() && member.batch.only_adds());
        let parts = members.iter().map(|member| (|| member.keys(), &member.batch.commands[..]));
        let whole = if may_repeat { Self::pack(parts.clone(), replies, room.min(REPEATED_BYTES_MAX)) } else { None };
        whole.or_else(|| Self::pack(parts.map(|(keys, _)| (keys, &[][..])), &[], room)).unwrap_or_default()
    }

    /// The `keys` of each part; none if they take more than `room` bytes.
    pub(super) fn of_keys<'a>(keys: impl Iterator<Item = &'a [KeyLock]>, room: usize) -> Self {
        Self::pack(keys.map(|keys| (|| keys.iter(), &[][..])), &[], room).unwrap_or_default()
    }

    fn pack<'a, K: Iterator<Item = &'a KeyLock>>(
        parts: impl Iterator<Item = (impl Fn() -> K, &'a [Command])>,
        replies: &[i64],
        room: usize,
    ) -> Option<Self> {
        let mut replies = replies.iter();
        let mut out = Vec::with_capacity(USUAL_BYTES);
        for (keys, commands) in parts {
            let size = keys().map(|lock| lock.key.len()).chain(commands.iter().map(|command| command.request.bytes().len()));
            if out.len() + size.sum::<usize>() > room {
                return None;
            }
            for is_exclusive in [true, false] {
                let keys = || keys().filter(|lock| lock.is_exclusive() == is_exclusive);
                put_words(&mut out, keys().count(), keys().map(|lock| &lock.key[..]));
            }
            out.put_u32_le(commands.len() as u32);
            for Command { request, .. } in commands {
                put_words(&mut out, request.argc(), request.args_from(0));
                out.put_i64_le(*replies.next()?);
            }
        }
        Some(Self(out.into()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The batch of each of `participants` with its replies, in the order of the members.
    pub(super) fn unpack<'a>(&self, participants: impl Iterator<Item = &'a Participant>) -> Vec<(Batch, Vec<i64>)> {
        let mut rest = &self.0[..];
        let batch = |participant: &Participant| {
            let mut keys = Vec::new();
            for mode in [LockMode::Exclusive, LockMode::Shared] {
                keys.extend(take_words(&mut rest).into_iter().map(|key| KeyLock { key: Bytes::copy_from_slice(key), mode }));
            }
            let (mut commands, mut replies) = (Vec::new(), Vec::new());
            for _ in 0..take_count(&mut rest) {
                // No client reads the replies again, so no command needs care for its reply.
                commands.push(Command { request: Request::new(&take_words(&mut rest)), kind: Kind::Plain });
                replies.extend(rest.try_get_i64_le());
            }
            (Batch::new(participant.clone(), keys, commands), replies)
        };
        participants.map(batch).collect()
    }
}

fn put_words<'a>(out: &mut Vec<u8>, count: usize, words: impl Iterator<Item = &'a [u8]>) {
    out.put_u32_le(count as u32);
    for word in words {
        out.put_u32_le(word.len() as u32);
        out.put_slice(word);
    }
}

fn take_count(rest: &mut &[u8]) -> usize {
    rest.try_get_u32_le().unwrap_or(0) as usize
}

fn take_words<'a>(rest: &mut &'a [u8]) -> Vec<&'a [u8]> {
    let mut words = Vec::new();
    for _ in 0..take_count(rest) {
        let len = take_count(rest);
        words.extend(rest.split_off(..len));
    }
    words
}

/// The size of the largest transaction whose commands are kept.
const REPEATED_BYTES_MAX: usize = 1024 * 1024;

/// The size of a transfer.
const USUAL_BYTES: usize = 160;
