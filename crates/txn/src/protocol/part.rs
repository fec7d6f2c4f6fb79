//! Divides routed commands over their participants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::command::{self, Access, Flags, Handling, ScriptReply, Test};
use weft_redis::resp::Proto;
use weft_routing::route::{Place, Reach, Routed};
use weft_routing::slot_map::{Mode, SlotMap};
use weft_settings::affinity::Affinity;

use super::condition::RevivalLimits;
use super::internal_keys::WILDCARD;
use super::{Batch, Command, Condition, KeyLock, Kind, LockMode, Participant, ReRead, fits_script};

/// One participant's share of a transaction.
#[derive(Clone, Debug, Default)]
pub struct Part {
    /// Its commands, each with its position in the transaction.
    pub commands: Vec<(usize, Routed)>,
    /// Keys that the client watches here.
    pub watched: Vec<Bytes>,
    /// What must hold here before the commands.
    pub conditions: Vec<Condition>,
}

/// What each participant has to do.
pub type Parts = BTreeMap<Place, Part>;

impl Part {
    /// Whether one of its commands may write.
    #[inline]
    pub(crate) fn writes(&self) -> bool {
        self.commands.iter().any(|(_, command)| command.writes())
    }

    /// Adds `command`, which has `position` in the transaction.
    #[inline]
    pub(crate) fn push(&mut self, position: usize, command: Routed) {
        // Most slots have one or two commands, and a vector would grow to four at once.
        if self.commands.len() < 2 {
            self.commands.reserve_exact(1);
        }
        self.commands.push((position, command));
    }

    /// The batch for `participant`. The replies are for a client of `proto`.
    pub fn batch(&self, participant: Participant, affinity: &Affinity, proto: Proto, limits: impl Fn() -> RevivalLimits) -> Batch {
        let commands = || self.commands.iter().map(|(_, command)| command);
        let mut batch = batch(participant, affinity, commands(), &self.watched, proto);
        if self.conditions.is_empty() {
            return batch;
        }
        let (is_relied_on, mut locks) = (relied_on(commands()), Vec::new());
        for condition @ Condition { place, key, test, .. } in &self.conditions {
            let revival = (condition.needs_key() && is_relied_on(*place, key)).then(&limits);
            let mode = match test {
                Test::Absent if batch.keys.binary_search(&KeyLock { key: key.clone(), mode: LockMode::Exclusive }).is_ok() => {
                    LockMode::ExclusiveAbsent
                }
                _ if revival.is_some() => LockMode::Exclusive,
                _ => LockMode::Shared,
            };
            locks.extend(with_group(affinity, key.clone(), mode));
            batch.conditions.push(Condition { revival, ..condition.clone() });
        }
        locks.append(&mut batch.keys);
        Batch { keys: strongest(locks), ..batch }
    }
}

/// Returns a test for the keys whose expiry would change what `commands` do.
pub(crate) fn relied_on<'a>(commands: impl Iterator<Item = &'a Routed> + Clone) -> impl Fn(Place, &[u8]) -> bool {
    // A SET does the same whether its key exists or not. A script may use keys that it does not name.
    let dependent = commands.filter(|one| !command::is_mset(one.spec, &one.request));
    let named: BTreeSet<(Place, &[u8])> = dependent.clone().flat_map(|one| one.key_names().map(|key| (one.place, key))).collect();
    let scripted: BTreeSet<Place> = dependent.filter(|one| one.is_script()).map(|one| one.place).collect();
    move |place, key| scripted.contains(&place) || named.contains(&(place, key))
}

/// The conditions of all `parts`.
#[inline]
pub(crate) fn conditions(parts: &Parts) -> impl Iterator<Item = &Condition> {
    parts.values().flat_map(|part| &part.conditions)
}

/// Divides `commands` and their `conditions` over the participants.
pub fn divide_if(commands: Vec<Routed>, conditions: impl IntoIterator<Item = Condition>) -> Parts {
    let mut parts = divide(commands);
    conditions.into_iter().for_each(|condition| parts.entry(condition.place).or_default().conditions.push(condition));
    parts
}

/// Divides `commands` over their participants, in the participants' order.
pub fn divide(commands: Vec<Routed>) -> BTreeMap<Place, Part> {
    let mut parts: BTreeMap<Place, Part> = BTreeMap::new();
    for (position, command) in commands.into_iter().enumerate() {
        parts.entry(command.place).or_default().push(position, command);
    }
    parts
}

/// The name of the participant at `place`; `None` if the shard is of another map.
pub fn participant(map: &SlotMap, place: Place) -> Option<Participant> {
    match place.slot {
        Some(slot) => Some(Participant::Slot(slot, place.db)),
        None => Some(Participant::Shard { name: Arc::from(map.shard(place.shard)?.name.as_str()), db: place.db }),
    }
}

/// The place of `participant` now; `None` while no shard serves it.
pub fn place(map: &SlotMap, participant: &Participant) -> Option<Place> {
    match participant {
        // A chore may have begun at the cluster that a migration has left.
        Participant::Slot(..) if map.mode() == Mode::Static => None,
        Participant::Slot(slot, db) => Some(Place { slot: Some(*slot), shard: map.owner(*slot)?, db: *db }),
        Participant::Shard { name, db } => Some(Place { slot: None, shard: map.shard_named(name)?, db: *db }),
    }
}

/// The batch of `commands` and `watched` keys for `participant`, with each key once, in its strongest mode. The replies are for a client of
/// `proto`.
///
/// A script may use keys that it does not name, from the groups of the keys that it names. So a transaction that locks a key also locks the
/// key's group, with the group's name as if that were a key. Such a script locks the group exclusively, all other commands share it.
/// Commands that share a group do not block each other; a script and other commands do. A key without a group costs nothing more, a key
/// with a group one more name to check in the same step.
///
/// In a cluster a group is a hash tag, which is only a part of a slot. So it covers just the keys that a script can mean by it. All proxies
/// have to lock groups. Otherwise, next to the transactions of a proxy that does not, scripts are isolated only on the keys that they
/// declare.
pub fn batch<'a>(
    participant: Participant,
    affinity: &Affinity,
    commands: impl Iterator<Item = &'a Routed>,
    watched: &[Bytes],
    proto: Proto,
) -> Batch {
    let mut keys = Vec::with_capacity(commands.size_hint().0 + watched.len());
    for key in watched {
        keys.extend(with_group(affinity, key.clone(), LockMode::Shared));
    }
    let mut staged = Vec::with_capacity(commands.size_hint().0);
    for routed in commands {
        keys.reserve(routed.keys.len());
        for_each_lock_of(affinity, std::slice::from_ref(routed), &[], |lock| keys.push(lock));
        staged.push(Command { request: routed.request.clone(), kind: kind(routed, proto) });
    }
    Batch::new(participant, strongest(keys), staged)
}

/// Calls `lock` with each lock that covers `commands` and their `conditions`. A key may come several times.
pub(crate) fn for_each_lock_of(affinity: &Affinity, commands: &[Routed], conditions: &[Condition], mut lock: impl FnMut(KeyLock)) {
    for routed in commands {
        for_each_lock(affinity, routed, |name, mode| {
            let is_of_wildcard = routed.reach >= Reach::All && WILDCARD.starts_with(name);
            let key = if is_of_wildcard { Bytes::from_static(&WILDCARD[..name.len()]) } else { routed.request.bytes().slice_ref(name) };
            lock(KeyLock { key, mode });
        });
    }
    // A condition may come with a revival, which writes its key.
    for condition in conditions {
        with_group(affinity, condition.key.clone(), LockMode::Exclusive).for_each(&mut lock);
    }
}

/// Calls `lock` for each name that `routed` has to lock, as [`batch`] explains. A name may come several times. It is a slice of the
/// request, or a prefix of the wildcard.
pub(super) fn for_each_lock<'a>(affinity: &Affinity, routed: &'a Routed, mut lock: impl FnMut(&'a [u8], LockMode)) {
    let group_mode = match routed.reach {
        Reach::Groups | Reach::All | Reach::Databases => LockMode::Exclusive,
        Reach::Keys => LockMode::Shared,
    };
    let mut lock_with_group = |name: &'a [u8], mode| {
        if let Some(group) = affinity.group(name) {
            lock(group, group_mode);
        }
        lock(name, mode);
    };
    if routed.reach >= Reach::All {
        lock_with_group(WILDCARD, LockMode::Exclusive);
    }
    for key in &routed.keys {
        let mode = if key.access == Access::Write { LockMode::Exclusive } else { LockMode::Shared };
        lock_with_group(routed.request.arg(key.index as usize), mode);
    }
}

/// The locks on `keys`, exclusive if the flag is true, for a transaction that uses no other key of their groups.
pub fn locks(affinity: &Affinity, keys: impl IntoIterator<Item = (Bytes, bool)>) -> Vec<KeyLock> {
    let mode = |written| if written { LockMode::Exclusive } else { LockMode::Shared };
    let keys = keys.into_iter();
    let mut locks = Vec::with_capacity(keys.size_hint().0);
    locks.extend(keys.flat_map(|(key, written)| with_group(affinity, key, mode(written))));
    strongest(locks)
}

/// The shared lock on the group of `key`, if it has one, then the lock on `key`.
fn with_group(affinity: &Affinity, key: Bytes, mode: LockMode) -> impl Iterator<Item = KeyLock> + use<> {
    let group = affinity.group(&key).map(|group| KeyLock { key: key.slice_ref(group), mode: LockMode::Shared });
    group.into_iter().chain([KeyLock { key, mode }])
}

/// Each key of `locks` once, in its strongest mode.
fn strongest(mut locks: Vec<KeyLock>) -> Vec<KeyLock> {
    // Of one key the strongest mode sorts first, and is kept.
    locks.sort_unstable_by(|one, other| one.key.cmp(&other.key).then(other.mode.cmp(&one.mode)));
    locks.dedup_by(|later, first| later.key == first.key);
    locks
}

/// Whether a script can carry out `routed` with the reply that the server would give to a client of `proto`. Lua would cut off a
/// line at a line break in it.
#[inline(always)]
pub fn reply_survives_lua(routed: &Routed, proto: Proto) -> bool {
    let Routed { spec, request, .. } = routed;
    fits_script(request) && spec.script_reply.of(request, proto) != ScriptReply::Native && !spec.may_break_lines_of(request)
}

/// Whether a script can call `routed`, and `native_reply` can undo what Lua does to its reply.
pub(crate) fn is_reply_restorable(Routed { spec, request, .. }: &Routed) -> bool {
    matches!(spec.handling, Handling::Keyed | Handling::Cursor | Handling::Split(_))
        && !spec.flags.intersects(Flags::NOSCRIPT | Flags::BLOCKING)
        && !["bitfield", "sort"].iter().any(|name| spec.name.starts_with(name))
        && fits_script(request)
        && !spec.may_break_lines_of(request)
}

/// Whether the reply to `routed` is [restorable](is_reply_restorable) whatever its key holds. Lua would round the times and counters
/// of over 2^53 that some commands can answer.
pub(crate) fn is_reply_always_restorable(routed: &Routed) -> bool {
    let name = routed.spec.name;
    let may_be_wide = name.ends_with("ttl") || name.ends_with("expiretime") || name.starts_with("xinfo") || name == "xpending";
    is_reply_restorable(routed) && !may_be_wide
}

pub(super) fn kind(routed: &Routed, proto: Proto) -> Kind {
    match routed.spec.script_reply {
        _ if !reply_survives_lua(routed, proto) => Kind::Native(proto),
        ScriptReply::WideInteger(command::ReRead::String) => Kind::WideInteger(ReRead::String),
        ScriptReply::WideInteger(command::ReRead::HashField) => Kind::WideInteger(ReRead::HashField),
        _ if command::is_mset(routed.spec, &routed.request) => Kind::Set,
        _ if std::ptr::eq(routed.spec, &command::RESTORE_THOUGH_FULL) => Kind::Lean,
        _ => Kind::Plain,
    }
}

/// Replies in the order of their commands.
pub fn in_order(count: usize, replies: impl Iterator<Item = (usize, Bytes)>) -> Vec<Bytes> {
    let mut ordered = vec![Bytes::new(); count];
    replies.for_each(|(position, reply)| ordered[position] = reply);
    ordered
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_routing::route::{Routing, route};
    use weft_routing::slot_map::{Shard, SlotMap};

    use super::*;

    /// The locks of `commands`, of a watch of `watched`, and of the condition that `absent` do not exist.
    fn held(commands: &[&[&str]], watched: &[&'static str], absent: &[&'static str]) -> Vec<(String, LockMode)> {
        held_within(None, commands, watched, absent)
    }

    /// The same if the commands are known to reach no further than `reach`.
    fn held_within(
        reach: Option<Reach>,
        commands: &[&[&str]],
        watched: &[&'static str],
        absent: &[&'static str],
    ) -> Vec<(String, LockMode)> {
        let affinity = Affinity::new(vec!["app:{user}:*".parse().unwrap()]);
        let shard = Shard { name: "a".into(), address: "h:1".parse().unwrap(), replicas: vec![] };
        let map = SlotMap::new(Mode::Static, vec![(shard, vec![0..=16383])]).with_affinity(affinity.clone());
        let routed = commands.iter().map(|words| {
            let request = weft_redis::resp::Request::new(words);
            match route(&map, 0, command::lookup(&request).unwrap(), &request) {
                Ok(Routing::One(routed)) => Routed { reach: reach.unwrap_or(routed.reach), ..routed },
                other => unreachable!("{other:?}"),
            }
        });
        let names = |names: &[&'static str]| Vec::from_iter(names.iter().map(|key| Bytes::from_static(key.as_bytes())));
        let place = Place { slot: None, shard: map.ids().next().unwrap(), db: 0 };
        let conditions = names(absent).into_iter().map(|key| Condition::absent(place, key)).collect();
        let part = Part { commands: routed.enumerate().collect(), watched: names(watched), conditions };
        let batch = part.batch(participant(&map, place).unwrap(), &affinity, Proto::Resp2, RevivalLimits::default);
        batch.keys.into_iter().map(|lock| (String::from_utf8(lock.key.to_vec()).unwrap(), lock.mode)).collect()
    }

    fn expected(locks: &[(&str, LockMode)]) -> Vec<(String, LockMode)> {
        locks.iter().map(|(name, mode)| ((*name).to_owned(), *mode)).collect()
    }

    #[test]
    fn static_shards_have_no_place_for_a_slot_of_a_cluster() {
        let shard = weft_routing::slot_map::Shard { name: "a".into(), address: "h:1".parse().unwrap(), replicas: Vec::new() };
        let has_place = |mode| place(&SlotMap::new(mode, vec![(shard.clone(), vec![0..=9])]), &"s5".parse().unwrap()).is_some();
        assert_eq!([Mode::Static, Mode::Cluster].map(has_place), [false, true]);
    }

    #[test]
    fn whoever_holds_a_key_shares_its_group_and_a_script_has_it_alone() {
        use LockMode::{Exclusive, ExclusiveAbsent, Shared};
        assert_eq!(held(&[&["SET", "app:1:a", "v"]], &[], &[]), expected(&[("app:1", Shared), ("app:1:a", Exclusive)]));
        assert_eq!(
            held(&[&["GET", "{t}a"]], &["app:1:a"], &[]),
            expected(&[("app:1", Shared), ("app:1:a", Shared), ("{t}", Shared), ("{t}a", Shared)])
        );
        for script in ["EVAL", "EVAL_RO", "FCALL"] {
            let mode = if script == "EVAL_RO" { Shared } else { Exclusive };
            let both = held(&[&["INCR", "app:1:b"], &[script, "s", "1", "app:1:a"]], &["app:1:c"], &[]);
            assert_eq!(both, expected(&[("app:1", Exclusive), ("app:1:a", mode), ("app:1:b", Exclusive), ("app:1:c", Shared)]));
        }
        assert_eq!(
            held(&[&["MSET", "app:1:a", "v", "k", "v"]], &[], &["k", "app:2:a"]),
            expected(&[("app:1", Shared), ("app:1:a", Exclusive), ("app:2", Shared), ("app:2:a", Shared), ("k", ExclusiveAbsent)])
        );
        // A script that is known to use only its keys is like any command.
        assert_eq!(
            held_within(Some(Reach::Keys), &[&["EVAL", "s", "1", "{t}a"]], &[], &[]),
            expected(&[("{t}", Shared), ("{t}a", Exclusive)])
        );
        // A key with the same name as the group gets the stronger of the two modes.
        assert_eq!(held(&[&["SET", "{t}", "v"], &["GET", "{t}a"]], &[], &[]), expected(&[("{t}", Exclusive), ("{t}a", Shared)]));
    }
}
