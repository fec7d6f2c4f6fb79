//! What a request weighs: the memory that weft needs for its keys and arguments, beside the request's own bytes.
//!
//! A key of ten bytes takes hundreds while it is routed, locked and answered. So a request with many arguments claims its weight before it
//! is dispatched, and a queued command claims what EXEC will need for it. The request waits while other clients have the room. If it can
//! never fit, it is refused before anything of it is sent.
//!
//! The weights are estimates: the growth of a release build's peak memory for each key, at 8,000 to 200,000 keys, rounded up.
//!
//! | In one command | 256 MiB allow about |
//! |---|---|
//! | keys of a read on one static shard or slot | 1,500,000 |
//! | keys of a cross-shard MGET, MSET, DEL or EXISTS | 250,000 |
//! | keys of a cross-shard SUNION, SORT or script | 80,000 |
//! | the same with names of 1 KiB | 7,000 |
//! | names in the reply to KEYS | 1,000,000 |
//! | values that are copied between shards | 40 MiB |

use weft_redis::command::{self, CommandSpec, Handling, Keys};
use weft_redis::resp::Request;
use weft_redis::slot::SLOT_COUNT;
use weft_routing::route::Place;
use weft_routing::slot_map::{Mode, SlotMap};

/// The weight of one request, or of all commands in a queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Weight {
    bytes: usize,
    /// How many participants of a cluster there may be. Many keys share the slots, so this part of the weight has a limit.
    slots: usize,
}

impl Weight {
    /// All of it, in bytes.
    #[inline]
    pub(crate) fn total(self) -> usize {
        self.bytes + self.slots * SLOT_BYTES
    }

    /// The weight of both together.
    pub(crate) fn and(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, slots: (self.slots + other.slots).min(SLOT_COUNT.into()) }
    }
}

/// What `request` weighs, whether it runs now or `is_queued`.
#[cold]
pub(crate) fn of_request(map: &SlotMap, spec: &CommandSpec, request: &Request, is_queued: bool) -> Weight {
    let arguments = match spec.name {
        "subscribe" | "psubscribe" | "ssubscribe" => request.argc() * (LISTENER_BYTES + TOPIC_BYTES) + 2 * request.bytes().len(),
        "pubsub|numsub" | "pubsub|shardnumsub" => request.argc() * LOOK_BYTES,
        _ if matches!(spec.handling, Handling::Script | Handling::PubSub | Handling::Local) => request.argc() * COPIED_ARGUMENT_BYTES,
        _ => request.argc() * ARGUMENT_BYTES,
    };
    let plain = Weight { bytes: arguments + of_long_names(spec, request) + if is_queued { QUEUED_BYTES } else { 0 }, slots: 0 };
    let mut keys = Keys::new();
    if spec.name.is_empty() || command::keys(spec, request, &mut keys).is_err() {
        return plain;
    }
    let names = || keys.iter().map(|key| request.arg(key.index as usize));
    let may_block = !is_queued && (spec.handling == Handling::Blocking || command::may_wait(spec, request));
    let is_watch = spec.handling == Handling::Transaction;
    // In a queue, other commands may have other participants.
    let is_together = !is_queued && !may_block && !is_watch && are_together(map, names());
    let (each, copy) = match spec.handling {
        _ if may_block => return Weight { bytes: plain.bytes + of_blocked(keys.len(), request), slots: slots(map, keys.len()) },
        Handling::Script if is_together => (KEY_BYTES, 0),
        _ if is_together => (if spec.is_write() { KEY_BYTES } else { ARGUMENT_BYTES }, 0),
        Handling::Split(_) => (KEY_BYTES, request.bytes().len()),
        _ if is_watch || keys.len() == 1 => (KEY_BYTES, 0),
        _ => (COMPUTED_KEY_BYTES, 0),
    };
    // Locks and records name each key again.
    let named = if each > ARGUMENT_BYTES { NAME_COPIES * names().map(<[u8]>::len).sum::<usize>() } else { 0 };
    Weight { bytes: plain.bytes + keys.len() * each + copy + named, slots: if is_together { 0 } else { slots(map, keys.len()) } }
}

/// What the keys or channels of `request` weigh beyond the other estimates, which were made with short names.
#[cold]
pub(crate) fn of_long_names(spec: &CommandSpec, request: &Request) -> usize {
    let of_name = |name: &[u8]| LONG_NAME_COPIES * name.len().saturating_sub(SHORT_NAME_BYTES);
    if request.bytes().len() <= SHORT_NAME_BYTES {
        return 0;
    }
    match spec.name {
        "" => 0,
        "subscribe" | "psubscribe" | "ssubscribe" => request.args_from(1).map(of_name).sum(),
        "publish" | "spublish" => request.args_from(1).take(1).map(of_name).sum(),
        _ => {
            let mut keys = Keys::new();
            let is_found = command::keys(spec, request, &mut keys).is_ok();
            if is_found { keys.iter().map(|key| of_name(request.arg(key.index as usize))).sum() } else { 0 }
        }
    }
}

/// Whether one participant has all keys of these `names`.
fn are_together<'a>(map: &SlotMap, names: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut places = names.map(|name| Place::of(map, 0, name));
    places.next().is_none_or(|first| places.all(|place| place == first))
}

/// How many slots of a cluster so many `keys` may be in.
fn slots(map: &SlotMap, keys: usize) -> usize {
    if map.mode() == Mode::Cluster { keys.min(SLOT_COUNT.into()) } else { 0 }
}

/// What a client keeps while `request` waits for so many `keys`, including the looks at them.
pub(crate) fn of_blocked(keys: usize, request: &Request) -> usize {
    keys * BLOCKED_KEY_BYTES + keys.min(LOOKS_AT_ONCE) * LOOK_BYTES + NAME_COPIES * request.bytes().len()
}

/// What a client keeps of a WATCH `request` whose keys are at so many `places`.
pub(crate) fn of_watch(request: &Request, places: usize) -> usize {
    (request.argc() - 1) * KEY_BYTES + places * SLOT_BYTES + NAME_COPIES * request.bytes().len()
}

/// What a client keeps for a prefix of CLIENT TRACKING.
pub(crate) fn of_prefix(prefix: &[u8]) -> usize {
    KEY_BYTES + prefix.len()
}

/// So many keys of a client are looked at together. A look in flight takes kilobytes.
pub(crate) const LOOKS_AT_ONCE: usize = 512;

/// An argument's position, in a request and in its clones.
const ARGUMENT_BYTES: usize = 32;

/// An argument that weft also puts into other requests or replies.
const COPIED_ARGUMENT_BYTES: usize = 128;

/// A key that is routed, and locked or watched.
const KEY_BYTES: usize = 384;

/// A key whose value is copied to another participant.
const COMPUTED_KEY_BYTES: usize = 1280;

/// A key that a client waits for.
const BLOCKED_KEY_BYTES: usize = 896;

/// A request of weft's own about one key or channel, while it is in flight.
const LOOK_BYTES: usize = 2816;

/// A participant of a command or transaction.
const SLOT_BYTES: usize = 896;

/// A command in a queue, without its keys.
const QUEUED_BYTES: usize = 384;

/// How often weft copies the name of a key.
const NAME_COPIES: usize = 2;

/// How often a long name is also in lock checks, and in the buffers that these pass.
const LONG_NAME_COPIES: usize = 6;
const SHORT_NAME_BYTES: usize = 256;

/// A client's subscription, without its name.
pub(crate) const LISTENER_BYTES: usize = 160;

/// A worker's subscription at the shards, which all its clients share.
pub(crate) const TOPIC_BYTES: usize = 640;
