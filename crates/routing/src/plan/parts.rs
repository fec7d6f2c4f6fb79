//! Divides a command like MGET or MSET into parts for its participants, and merges their replies.

use std::cell::OnceCell;

use bytes::Bytes;
use weft_redis::command::{KeyRef, Keys, SplitKind};
use weft_redis::resp::{Proto, ReplyScanner, ReplyWriter, Request, Value, elements, is_error, write_head};

use super::Placed;
use crate::route::{Reach, Routed};

/// A command that treats each of its keys by itself.
///
/// Dividing copies the request, so it happens only when the parts are needed. A request that has to wait is planned again.
#[derive(Clone, Debug)]
pub struct Parts {
    /// The command as the client sent it.
    pub whole: Placed,
    kind: SplitKind,
    commands: OnceCell<Vec<Routed>>,
    /// For each key, the index of the part that has it. Set when the command is first divided.
    part_of_key: OnceCell<Vec<usize>>,
}

impl Parts {
    pub(super) fn new(kind: SplitKind, whole: Placed) -> Self {
        Self { whole, kind, commands: OnceCell::new(), part_of_key: OnceCell::new() }
    }

    /// Whether it is an MSETNX. Its parts are MSETs, which must run only if none of the keys exists. Otherwise they get no replies.
    #[inline]
    pub fn needs_absent_keys(&self) -> bool {
        self.kind == SplitKind::PairsIfAbsent
    }

    /// The parts, which are kept for later calls.
    pub fn commands(&self) -> &[Routed] {
        self.commands.get_or_init(|| self.divide())
    }

    /// The parts, for a caller that sends them.
    pub fn to_commands(&self) -> Vec<Routed> {
        self.commands.get().cloned().unwrap_or_else(|| self.divide())
    }

    /// Merges the `replies` to the parts into one reply, in pieces. Large values are not copied. If a part has failed, its error is the
    /// reply.
    pub fn merge(&self, replies: &[Bytes], proto: Proto) -> Vec<Bytes> {
        if let Some(error) = replies.iter().find(|reply| is_error(reply)) {
            return vec![error.clone()];
        }
        if let Some(reply) = self.copy_values(replies) {
            return vec![reply];
        }
        let mut head = Vec::new();
        let mut writer = ReplyWriter::new(&mut head, proto);
        let mut pieces = Vec::new();
        match self.kind {
            SplitKind::Pairs => writer.simple("OK"),
            SplitKind::PairsIfAbsent => writer.integer((!replies.is_empty()).into()),
            SplitKind::PairsWithExpiry { .. } => writer.integer(1),
            SplitKind::Count => writer.integer(replies.iter().filter_map(integer).sum()),
            SplitKind::Values | SplitKind::ValuesAtPath | SplitKind::Samples => {
                let Some(part_of_key) = self.part_of_key.get() else { unreachable!("the parts have replies, so they were made") };
                writer.array(part_of_key.len());
                let mut values = Vec::from_iter(replies.iter().map(|reply| elements(reply).ok().flatten().unwrap_or_default().into_iter()));
                pieces.reserve(part_of_key.len() + 1);
                for part in part_of_key {
                    pieces.push(values[*part].next().unwrap_or_else(|| null(proto)));
                }
            }
        }
        pieces.insert(0, head.into());
        pieces
    }

    /// Copies the values of an MGET into one buffer, which costs less than a slice for each. `None` unless `replies` are small arrays.
    fn copy_values(&self, replies: &[Bytes]) -> Option<Bytes> {
        let size: usize = replies.iter().map(Bytes::len).sum();
        if self.kind != SplitKind::Values || size > COPIED_BYTES_MAX {
            return None;
        }
        let part_of_key = self.part_of_key.get()?;
        let mut unread = Vec::with_capacity(replies.len());
        for reply in replies {
            let array = reply.strip_prefix(b"*")?;
            unread.push(&array[array.iter().position(|byte| *byte == b'\n')? + 1..]);
        }
        let mut scanner = ReplyScanner::new();
        let mut out = Vec::with_capacity(size);
        write_head(&mut out, b'*', part_of_key.len());
        for part in part_of_key {
            let values = &mut unread[*part];
            let len = scanner.scan(values).ok()??;
            out.extend_from_slice(values.split_off(..len)?);
        }
        Some(out.into())
    }

    /// Makes at least one part for each participant. Many keys at one place become several parts, so that none keeps a shard for long.
    fn divide(&self) -> Vec<Routed> {
        let Placed { spec, request, keys, .. } = &self.whole;
        let (words_per_key, shared_words) = self.kind.words();
        // The sort is stable: of a key that is named twice, the later value has to win.
        let mut by_place = Vec::from_iter(0..keys.len());
        by_place.sort_by_key(|at| keys[*at].1);
        let mut shares = Vec::with_capacity(keys.len().min(FEW_KEYS));
        for same_place in by_place.chunk_by(|one, next| keys[*one].1 == keys[*next].1) {
            shares.extend(same_place.chunks(PART_KEYS_MAX));
        }
        // The parts keep the order of the client's keys.
        shares.sort_unstable_by_key(|share| share[0]);

        let mut commands = Vec::with_capacity(shares.len());
        let mut part_of_key = vec![0; keys.len()];
        let mut key_counts = Vec::new();
        if self.kind.has_key_count() {
            key_counts.extend(shares.iter().map(|share| share.len().to_string()));
        }
        let mut args: Vec<&[u8]> = Vec::with_capacity(2 * FEW_KEYS);
        args.push(if self.needs_absent_keys() { b"MSET" } else { request.arg(0) });
        for share in shares {
            let mut refs = Keys::with_capacity(share.len());
            args.truncate(1);
            if let Some(count) = key_counts.get(commands.len()) {
                args.push(count.as_bytes());
            }
            for &at in share {
                let (key, _) = keys[at];
                refs.push(KeyRef { index: args.len() as u32, ..key });
                args.extend(request.args_from(key.index as usize).take(words_per_key));
                part_of_key[at] = commands.len();
            }
            args.extend(request.args_from(request.argc() - shared_words));
            commands.push(Routed { spec, request: Request::new(&args), place: keys[share[0]].1, keys: refs, reach: Reach::Keys });
        }
        self.part_of_key.get_or_init(|| part_of_key);
        commands
    }
}

fn null(proto: Proto) -> Bytes {
    let mut out = Vec::new();
    ReplyWriter::new(&mut out, proto).null();
    out.into()
}

fn integer(reply: &Bytes) -> Option<i64> {
    match Value::parse(reply) {
        Ok(Value::Integer(value)) => Some(value),
        _ => None,
    }
}

/// The values of larger replies are not copied.
const COPIED_BYTES_MAX: usize = 4 * 1024;

/// Dividing a command with so many keys grows no vector.
const FEW_KEYS: usize = 16;

/// The most keys in one part. A snapshot watches a part on one connection, and the cost of WATCH grows with the square of its keys.
pub const PART_KEYS_MAX: usize = 128;
