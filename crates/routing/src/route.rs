//! Where a request goes: its keys, their participants, and the shards that hold those. Also how the replies of several shards are merged.

mod merge;

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};

use weft_redis::command::{self, Access, CommandSpec, Flags, Handling, KeyError, KeyRef, Keys};
use weft_redis::resp::{Request, error_reply};
use weft_redis::slot::Slot;

use crate::slot_map::{Mode, ShardId, SlotMap};
pub use merge::{is_error, merge};

/// A participant and the shard that holds it under the current slot map. A participant is a slot in a database of a cluster, or a
/// database of a static shard.
///
/// Two places are equal if they are the same participant. A slot may move between two commands of a transaction, which has only one record
/// there.
#[derive(Clone, Copy, Debug, Eq)]
pub struct Place {
    /// The slot in cluster mode. With static servers the whole database is one participant.
    pub slot: Option<Slot>,
    /// The shard.
    pub shard: ShardId,
    /// The database.
    pub db: u32,
}

/// A database of a shard.
pub type Site = (ShardId, u32);

impl Place {
    /// The place of `key` in database `db`; `None` while its slot has no owner. All code that locates a key uses this.
    #[inline(always)]
    pub fn of(map: &SlotMap, db: u32, key: &[u8]) -> Option<Self> {
        let (slot, shard) = map.locate(key)?;
        Some(Self { slot: (map.mode() == Mode::Cluster).then_some(slot), shard, db })
    }

    /// Its shard and database. Participants that agree in these can share a request.
    pub fn site(self) -> Site {
        (self.shard, self.db)
    }

    /// The same participant at the shard that has it in `map`, because a slot may have moved. While the slot has no owner, the old shard
    /// stays.
    #[must_use]
    #[inline]
    pub fn followed(self, map: &SlotMap) -> Self {
        let shard = self.slot.and_then(|slot| map.owner(slot)).unwrap_or(self.shard);
        Self { shard, ..self }
    }

    /// The participant as a number, in the order in which ordered attempts take their locks.
    #[inline]
    fn participant(self) -> u64 {
        (self.slot.map_or(self.shard.index(), Slot::index) as u64) << 32 | u64::from(self.db)
    }
}

impl PartialEq for Place {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.participant() == other.participant()
    }
}

impl Ord for Place {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.participant().cmp(&other.participant())
    }
}

impl PartialOrd for Place {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Place {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.participant().hash(state);
    }
}

/// A command whose keys are all in one participant.
#[derive(Clone, Debug)]
pub struct Routed {
    /// Its row in the command table.
    pub spec: &'static CommandSpec,
    /// The request.
    pub request: Request,
    /// Its destination.
    pub place: Place,
    /// Its keys; a few commands have none.
    pub keys: Keys,
    /// Which other keys it may use.
    pub reach: Reach,
}

/// Which keys a command may use besides those that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// None.
    Keys,
    /// All keys in the groups of its keys: it is a script that may compute names.
    Groups,
    /// Any key of its database: it is such a script in front of a single server, and may write.
    All,
    /// Any key of any database: it may also call SELECT, MOVE or the like.
    Databases,
}

impl From<&CommandSpec> for Reach {
    /// A script's command does not tell which keys the script uses.
    fn from(spec: &CommandSpec) -> Self {
        if matches!(spec.handling, Handling::Script) { Self::Groups } else { Self::Keys }
    }
}

impl Routed {
    /// Whether it is a script that may write another database.
    pub fn may_leave_database(&self) -> bool {
        self.reach == Reach::Databases
    }

    /// A command of `request`, whose `keys` are at `place`.
    #[inline]
    pub fn new(spec: &'static CommandSpec, request: Request, place: Place, keys: Keys) -> Self {
        Self { spec, request, place, keys, reach: spec.into() }
    }

    /// Whether it may change data. A script may do so although it names no key.
    #[inline]
    pub fn writes(&self) -> bool {
        let script = self.is_script() && !self.spec.flags.contains(Flags::READONLY);
        script || self.spec.is_write() || self.keys.iter().any(|key| key.access == Access::Write)
    }

    /// Whether it is a user's script or function. Its reply proves nothing about success.
    #[inline]
    pub fn is_script(&self) -> bool {
        matches!(self.spec.handling, Handling::Script)
    }

    /// The keys that it may write, each with its place.
    pub fn written(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let written = self.keys.iter().filter(|key| key.access == Access::Write);
        written.map(|key| (&self.place, self.request.arg(key.index as usize)))
    }

    /// The names of its keys.
    #[inline]
    pub fn key_names(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.keys.iter().map(|key| self.request.arg(key.index as usize))
    }
}

/// Why a request cannot be routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteError {
    /// Its arguments do not determine the keys.
    Keys(KeyError),
    /// No shard owns the slot.
    Unowned,
    /// A key is one of weft's own.
    Internal,
}

impl RouteError {
    /// The error for the client, whose command is `spec`.
    pub fn text(self, spec: &CommandSpec) -> String {
        match self {
            Self::Unowned => error_reply::CLUSTERDOWN_SLOT.to_owned(),
            Self::Internal => error_reply::INTERNAL_KEY.to_owned(),
            Self::Keys(KeyError::Pattern | KeyError::Get) => error_reply::not_supported(&format!("{} BY and GET", spec.name)),
            Self::Keys(KeyError::OtherDatabase) => error_reply::not_supported(&format!("{} to another database", spec.name)),
            Self::Keys(KeyError::NotAnInteger | KeyError::OutOfRange | KeyError::Syntax) => error_reply::SYNTAX.to_owned(),
        }
    }
}

/// The result of [`route`].
#[derive(Clone, Debug)]
pub enum Routing {
    /// One participant has all its keys.
    One(Routed),
    /// Several participants have them: the keys with their places.
    Several(PlacedKeys),
}

/// Where the keys of a request are.
#[derive(Clone, Debug)]
pub enum Located {
    /// In one participant.
    One(Place, Keys),
    /// In several.
    Several(PlacedKeys),
}

impl Located {
    /// Each key with its place.
    pub fn into_keys(self) -> Vec<(KeyRef, Place)> {
        match self {
            Self::One(place, keys) => keys.iter().map(|key| (*key, place)).collect(),
            Self::Several(keys) => keys,
        }
    }
}

/// Keys, and the place of each.
pub type PlacedKeys = Vec<(KeyRef, Place)>;

/// Finds the keys of `request`, and the participants that they belong to.
///
/// # Errors
/// See [`RouteError`].
pub fn route(map: &SlotMap, db: u32, spec: &'static CommandSpec, request: &Request) -> Result<Routing, RouteError> {
    Ok(match locate(map, db, spec, request)? {
        Located::One(place, keys) => Routing::One(Routed::new(spec, request.clone(), place, keys)),
        Located::Several(keys) => Routing::Several(keys),
    })
}

/// Like [`route`], for callers that keep the request.
///
/// # Errors
/// See [`RouteError`].
#[inline(always)]
pub fn locate(map: &SlotMap, db: u32, spec: &CommandSpec, request: &Request) -> Result<Located, RouteError> {
    let mut keys = Keys::new();
    match command::keys(spec, request, &mut keys) {
        Ok(()) => {}
        // A single server accepts it.
        Err(KeyError::Get) if map.mode() == Mode::Static => {}
        Err(error) => return Err(RouteError::Keys(error)),
    }
    match &keys[..] {
        [only] => Ok(Located::One(place_of(map, db, request, only)?, keys)),
        _ => locate_all(map, db, request, keys),
    }
}

/// Where any number of `keys` of `request` are.
#[inline(never)]
fn locate_all(map: &SlotMap, db: u32, request: &Request, keys: Keys) -> Result<Located, RouteError> {
    let place_of = |key: &KeyRef| place_of(map, db, request, key);
    let [first, rest @ ..] = &keys[..] else {
        return Ok(Located::One(Place::of(map, db, b"").ok_or(RouteError::Unowned)?, keys));
    };
    let place = place_of(first)?;
    for (index, key) in (1..).zip(rest) {
        let other = place_of(key)?;
        if other != place {
            let mut placed = Vec::with_capacity(keys.len());
            placed.extend(keys[..index].iter().map(|key| (*key, place)));
            placed.push((*key, other));
            for key in &rest[index..] {
                placed.push((*key, place_of(key)?));
            }
            return Ok(Located::Several(placed));
        }
    }
    Ok(Located::One(place, keys))
}

#[inline(always)]
pub(crate) fn place_of(map: &SlotMap, db: u32, request: &Request, key: &KeyRef) -> Result<Place, RouteError> {
    let name = request.arg(key.index as usize);
    if is_internal(name) { Err(RouteError::Internal) } else { Place::of(map, db, name).ok_or(RouteError::Unowned) }
}

/// Routes a request whose keys cannot be found to some place. Every server refuses it, with the exact error text.
pub fn anywhere(map: &SlotMap, spec: &'static CommandSpec, request: Request) -> Option<Routed> {
    let request = match map.mode() {
        Mode::Static => request,
        Mode::Cluster => command::without_keys(spec, &request, b""),
    };
    Some(Routed::new(spec, request, Place::of(map, 0, b"")?, Keys::new()))
}

/// Whether `places` are more than one participant. A request with keys at such places *crosses shards*.
pub fn are_several<'a>(places: impl IntoIterator<Item = &'a Place>) -> bool {
    let mut places = places.into_iter();
    places.next().is_some_and(|first| places.any(|other| other != first))
}

/// Whether `key` is in the part of the keyspace that is reserved for weft.
#[inline]
pub fn is_internal(key: &[u8]) -> bool {
    key.starts_with(INTERNAL_PREFIX)
}

/// Whether clients must not see that `shard` has `key`: it is weft's own, or a copy that a reshard has made.
pub fn is_hidden(map: &SlotMap, shard: ShardId, key: &[u8]) -> bool {
    is_internal(key) || map.is_copy(shard, key)
}

/// The prefix of all of weft's own keys.
pub const INTERNAL_PREFIX: &[u8] = b"__weft:";

/// The prefix of weft's own channels. Wefts add up each other's subscribers there, so another form of them needs another prefix.
pub const MARKER_PREFIX: &str = "__weft:n1:";
