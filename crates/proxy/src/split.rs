//! Splits a command whose keys are on several participants into one or more for each, and merges their replies.

use bytes::Bytes;
use weft_redis::command::{CommandSpec, KeyRef, Keys, SplitKind};
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements};
use weft_shards::route::{Place, Reach, Routed};
use weft_txn::KEYS_PER_CONNECTION;

/// A command that is split over participants.
#[derive(Clone)]
pub(crate) struct Plan {
    kind: SplitKind,
    /// At least one command for each participant.
    pub(crate) commands: Vec<Routed>,
    /// For each key of the original, which of `commands` has it. The keys of each command are in the original's order.
    origin: Vec<usize>,
}

impl Plan {
    /// The request that was split.
    pub(crate) fn whole(&self) -> Request {
        let mut parts: Vec<_> = self.commands.iter().map(|command| command.request.args_from(1)).collect();
        let mut words: Vec<&[u8]> = self.commands.iter().take(1).map(|command| command.spec.name.as_bytes()).collect();
        let (width, _) = self.kind.words();
        self.origin.iter().for_each(|part| words.extend(parts[*part].by_ref().take(width)));
        words.extend(parts.into_iter().take(1).flatten());
        Request::new(&words)
    }

    /// Whether it may change anything.
    pub(crate) fn writes(&self) -> bool {
        self.commands.iter().any(Routed::writes)
    }
}

/// Splits `request`, whose `keys` are at the given places. `None` if it is malformed.
///
/// Many keys at one place become several commands, so that none keeps a shard for long. MSETNX becomes MSETs, and the caller checks the
/// condition.
pub(crate) fn divide(kind: SplitKind, spec: &'static CommandSpec, request: &Request, keys: &[(KeyRef, Place)]) -> Option<Plan> {
    let (width, shared) = kind.words();
    if request.argc() != 1 + width * keys.len() + shared {
        return None;
    }
    let name: &[u8] = if kind == SplitKind::PairsIfAbsent { b"MSET" } else { request.arg(0) };
    // The sort is stable: of a key that is named twice, the later value has to win.
    let mut by_place = Vec::from_iter(0..keys.len());
    by_place.sort_by_key(|at| keys[*at].1);
    let same_place = by_place.chunk_by(|one, next| keys[*one].1 == keys[*next].1);
    let mut shares = Vec::from_iter(same_place.flat_map(|same| same.chunks(KEYS_PER_CONNECTION)));
    // The parts keep the order of the client's keys.
    shares.sort_unstable_by_key(|share| share[0]);
    let (mut commands, mut origin, mut args) = (Vec::with_capacity(shares.len()), vec![0; keys.len()], vec![name]);
    for share in shares {
        let mut refs = Keys::with_capacity(share.len());
        args.truncate(1);
        for &at in share {
            let (key, _) = keys[at];
            refs.push(KeyRef { index: args.len() as u32, ..key });
            args.extend(request.args_from(key.index as usize).take(width));
            origin[at] = commands.len();
        }
        args.extend(request.args_from(request.argc() - shared));
        commands.push(Routed { spec, request: Request::new(&args), place: keys[share[0]].1, keys: refs, reach: Reach::Keys });
    }
    Some(Plan { kind, commands, origin })
}

/// Merges the replies of `plan`'s commands into one, in pieces. If there is an error among them, it is the reply.
pub(crate) fn merge(plan: &Plan, replies: &[Bytes], proto: Proto) -> Vec<Bytes> {
    if let Some(error) = replies.iter().find(|reply| reply.first() == Some(&b'-')) {
        return vec![error.clone()];
    }
    let mut head = Vec::new();
    let mut writer = ReplyWriter::new(&mut head, proto);
    let mut found = Vec::new();
    match plan.kind {
        SplitKind::Pairs => writer.simple("OK"),
        SplitKind::PairsIfAbsent => writer.integer(1),
        SplitKind::Count => writer.integer(replies.iter().filter_map(integer).sum()),
        SplitKind::Values | SplitKind::ValuesAtPath | SplitKind::Samples => {
            writer.array(plan.origin.len());
            let mut values: Vec<_> = replies.iter().map(|reply| elements(reply).ok().flatten().unwrap_or_default().into_iter()).collect();
            found = plan.origin.iter().map(|part| values[*part].next().unwrap_or_else(|| null(proto))).collect();
        }
    }
    found.insert(0, head.into());
    found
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

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::command::{Access, lookup};
    use weft_shards::topology::ShardId;

    use super::*;

    #[test]
    fn parts_and_their_keys_keep_the_order_of_the_request() {
        let request = Request::new(&["mset", "c", "1", "a", "2", "c", "3", "b", "4"]);
        let place = |index: u32| Place { slot: None, shard: ShardId::new(request.arg(index as usize)[0].into()), db: 0 };
        let keys = [1, 3, 5, 7].map(|index| (KeyRef { index, access: Access::Write }, place(index)));
        let plan = divide(SplitKind::Pairs, lookup(&request).unwrap(), &request, &keys).unwrap();
        let parts = plan.commands.iter().map(|part| String::from_utf8(Vec::from_iter(part.request.args_from(1)).concat()).unwrap());
        assert_eq!(Vec::from_iter(parts), ["c1c3", "a2", "b4"]);
        assert_eq!(plan.whole().bytes(), request.bytes());
    }
}
