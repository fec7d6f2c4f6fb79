//! An immutable snapshot of which shard owns which slot. Finding the owner of a slot is one array look-up, because it happens for every
//! key.

mod numbering;

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_settings::affinity::Affinity;
use weft_settings::node_addr::NodeAddr;
use weft_settings::ring::{Pool, Ring};

pub use self::numbering::ScanOrder;
use crate::primary_term::PrimaryTerm;

/// The number of a shard in this process. A static shard has its place in the layout. A cluster's shard keeps its number when slots move
/// and when others come or go, so the numbers may have gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(u16);

impl ShardId {
    /// The shard numbered `index`.
    pub const fn new(index: u16) -> Self {
        Self(index)
    }

    /// The shard's number, for indexing a table. It is not the shard's position in [`SlotMap::shards`].
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The kind of servers behind weft. It decides what a participant is: a slot in a cluster, a shard and database with static servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Independent servers.
    Static,
    /// A Redis Cluster.
    Cluster,
}

/// One primary and its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// Static: the name in the configuration. Cluster: the primary's node id.
    pub name: String,
    /// The primary.
    pub address: NodeAddr,
    /// Replicas that are online. Always empty with static servers.
    pub replicas: Vec<NodeAddr>,
}

/// Which shard owns which slot, at one moment.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotMap {
    epoch: u64,
    mode: Mode,
    shards: Box<[Shard]>,
    /// The number of each of `shards`, and for each number its position there, or [`UNOWNED`].
    ids: Arc<[ShardId]>,
    positions: Box<[u16]>,
    /// An entry for each slot: a shard's number, or [`UNOWNED`].
    owners: Box<[u16]>,
    /// An entry for each [`BLOCK`] of slots: their common value in `owners`, or [`MIXED`]. Nearly all look-ups end here. The table is so
    /// small that it stays in the processor's nearest cache, unlike the 32 KiB of `owners`.
    blocks: Box<[u16]>,
    /// Only hash tags in a cluster, where the servers compute the slots.
    affinity: Affinity,
    /// What says which server is the primary of each static shard; `None` in a cluster.
    primary_terms: Box<[Option<PrimaryTerm>]>,
    /// How connections make sure of each of `shards`.
    id_checks: Box<[IdCheck]>,
    /// Empty with static shards.
    scan_order: ScanOrder,
    /// Places the keys of the slots from this one on. The owners of those slots only carry channels.
    ring: Option<(u16, Arc<Ring>)>,
    moves: Moves,
}

/// How a new connection makes sure that it has reached a cluster's node, and not another one that has got its address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdCheck {
    /// It does not: the shard is static, or the nodes do not tell their IDs.
    #[default]
    None,
    /// It asks for the ID. It accepts a node that may not tell it, or that runs a long script, which must be open to SCRIPT KILL.
    Asked,
    /// It needs the ID, because another node has answered at this address.
    Required,
}

/// What workers have to know of a reshard, a migration or a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// Grows whenever a key gets another [`ShardId`] in this process. That happens only while no command runs.
    pub placement: u64,
    /// How often keys have changed their shard. All proxies have the same number.
    pub switches: u64,
    /// Shards may have copies of each other's keys.
    pub has_copies: bool,
    /// A digest of the goal of the reshard that is under way. All proxies have the same one.
    pub reshard: u64,
    /// What must not begin now.
    pub hold: Option<Hold>,
    /// A migration may have taken all keys elsewhere.
    pub is_in_doubt: bool,
    /// The cluster has a mark that this process does not pass.
    pub is_marked: bool,
    /// How many databases the cluster has that the keys have migrated to.
    pub databases: Option<u16>,
}

impl Moves {
    /// Why no shard may be used.
    pub fn bar(self) -> Option<&'static str> {
        let doubt = self.is_in_doubt.then_some("a migration may have moved the keys, and the servers that know do not answer");
        doubt.or(self.is_marked.then_some("a restore or a migration into this cluster is not complete"))
    }
}

/// What workers hold back before keys change their shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// New commands. Running ones may wait for blocked clients and for WATCH loops, so those go on.
    New,
    /// Everything.
    All,
}

impl SlotMap {
    /// A map of `shards`, each with the slots it owns. A slot given twice goes to the last shard that claims it, and bounds above the last
    /// slot are cut. Callers check their input before.
    pub fn new(mode: Mode, shards: Vec<(Shard, Vec<RangeInclusive<u16>>)>) -> Self {
        let mut owners = vec![UNOWNED; usize::from(SLOT_COUNT)].into_boxed_slice();
        for (index, (_, ranges)) in (0..MIXED).zip(&shards) {
            for slot in ranges.iter().cloned().flatten().filter(|slot| *slot < SLOT_COUNT) {
                owners[usize::from(slot)] = index;
            }
        }
        let common = |block: &[u16]| if block.iter().all(|owner| *owner == block[0]) { block[0] } else { MIXED };
        let blocks = owners.chunks(BLOCK).map(common).collect();
        let primary_terms = vec![None; shards.len()].into();
        Self {
            epoch: 0,
            mode,
            ids: (0..MIXED).take(shards.len()).map(ShardId).collect(),
            positions: (0..MIXED).take(shards.len()).collect(),
            id_checks: vec![IdCheck::None; shards.len()].into(),
            scan_order: ScanOrder::default(),
            shards: shards.into_iter().map(|(shard, _)| shard).collect(),
            owners,
            blocks,
            affinity: Affinity::default(),
            primary_terms,
            ring: None,
            moves: Moves::default(),
        }
    }

    /// This new map of a cluster, with the numbers that its shards have `before`; see `numbering`.
    pub fn succeeding(mut self, before: &Self) -> Self {
        let ids = numbering::numbers(&self, before);
        for owner in self.owners.iter_mut().chain(&mut self.blocks) {
            *owner = ids.get(usize::from(*owner)).map_or(*owner, |id| id.0);
        }
        self.positions = vec![UNOWNED; ids.iter().map(|id| id.index() + 1).max().unwrap_or(0)].into();
        ids.iter().zip(0..).for_each(|(id, position)| self.positions[id.index()] = position);
        self.ids = ids.into();
        Self { scan_order: numbering::scan_order(&self), ..self }
    }

    /// The same map with the check that `check_of` gives for each shard.
    pub fn with_id_checks(self, check_of: impl Fn(&Shard) -> IdCheck) -> Self {
        Self { id_checks: self.shards.iter().map(check_of).collect(), ..self }
    }

    /// How connections make sure of the primary of `id`.
    pub fn id_check(&self, id: ShardId) -> IdCheck {
        self.position(id).map_or(IdCheck::None, |position| self.id_checks[position])
    }

    /// The order in which scans visit the shards of a cluster. It is empty with static shards.
    pub fn scan_order(&self) -> &ScanOrder {
        &self.scan_order
    }

    /// The same map under another epoch.
    pub fn with_epoch(self, epoch: u64) -> Self {
        Self { epoch, ..self }
    }

    /// The same map with keys grouped by `affinity`.
    pub fn with_affinity(self, affinity: Affinity) -> Self {
        Self { affinity, ..self }
    }

    /// The same map where `pool` places the keys of the slots from `first` on.
    pub fn with_pool(self, pool: &Pool, first: u16) -> Self {
        let affinity = if pool.keeps_tags_together() { Affinity::default() } else { Affinity::none() };
        Self { affinity, ring: Some((first, Arc::new(Ring::new(pool.clone())))), ..self }
    }

    /// The same map with other `moves`.
    pub fn with_moves(self, moves: Moves) -> Self {
        Self { moves, ..self }
    }

    /// The state of a reshard.
    pub fn moves(&self) -> Moves {
        self.moves
    }

    /// Whether `key` at `shard` is only a copy that a reshard has made or left.
    pub fn is_copy(&self, shard: ShardId, key: &[u8]) -> bool {
        // A server that restarts from an old snapshot has them again.
        (self.moves.has_copies || self.moves.switches > 0 && self.mode == Mode::Static)
            && self.locate(key).is_none_or(|(_, owner)| owner != shard)
    }

    /// The slot of `key`, and the shard that has the key.
    #[inline(always)]
    pub fn locate(&self, key: &[u8]) -> Option<(Slot, ShardId)> {
        let slot = self.affinity.slot(key);
        match (self.owner(slot)?, &self.ring) {
            (_, Some((first, ring))) if slot.index() >= usize::from(*first) => Some((slot, ShardId(ring.server(key)?))),
            (owner, _) => Some((slot, owner)),
        }
    }

    /// Whether every key is at the owner of the slot that a cluster would compute.
    pub fn is_by_slots(&self) -> bool {
        self.ring.is_none() && !self.affinity.has_rules()
    }

    /// Whether one static shard has all keys.
    pub fn is_one_server(&self) -> bool {
        let has_one_owner = self.blocks.iter().all(|owner| *owner < MIXED && *owner == self.blocks[0]);
        self.mode == Mode::Static && has_one_owner && (self.ring.is_none() || self.shards.len() == 1)
    }

    /// The same map with another primary of the static shard `name`: its address, and the primary term that says which server that is.
    pub fn with_primary(mut self, name: &str, address: NodeAddr, primary_term: PrimaryTerm) -> Self {
        if let Some(position) = self.shards.iter().position(|shard| shard.name == name) {
            self.shards[position].address = address;
            self.primary_terms[position] = Some(primary_term);
        }
        self
    }

    /// What says which server is the primary of the static shard `id`; `None` in a cluster, whose nodes say it themselves.
    pub fn primary_term(&self, id: ShardId) -> Option<&PrimaryTerm> {
        self.primary_terms.get(self.position(id)?)?.as_ref()
    }

    /// The rules for which keys are kept on one shard.
    #[inline]
    pub fn affinity(&self) -> &Affinity {
        &self.affinity
    }

    /// The shard that owns `slot`; `None` while the cluster has no owner for it.
    #[inline(always)]
    pub fn owner(&self, slot: Slot) -> Option<ShardId> {
        let owner = match self.blocks[slot.index() / BLOCK] {
            MIXED => self.owners[slot.index()],
            common => common,
        };
        (owner != UNOWNED).then_some(ShardId(owner))
    }

    /// The shard numbered `id`; `None` if only an older map has it.
    #[inline]
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.shards.get(usize::from(*self.positions.get(id.index())?))
    }

    /// Where the shard `id` is in [`shards`](Self::shards).
    pub fn position(&self, id: ShardId) -> Option<usize> {
        self.positions.get(id.index()).filter(|position| **position != UNOWNED).map(|position| usize::from(*position))
    }

    /// Every shard: static ones in the order of the layout, those of a cluster in the order of their first slots.
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// The number of each of [`shards`](Self::shards).
    #[inline]
    pub fn ids(&self) -> impl ExactSizeIterator<Item = ShardId> + use<> {
        let ids = Arc::clone(&self.ids);
        (0..ids.len()).map(move |position| ids[position])
    }

    /// The shard called `name`.
    pub fn shard_named(&self, name: &str) -> Option<ShardId> {
        self.ids.get(self.shards.iter().position(|shard| shard.name == name)?).copied()
    }

    /// The shard whose primary or replica listens at `address`.
    pub fn find(&self, address: &NodeAddr) -> Option<ShardId> {
        self.ids.get(self.shards.iter().position(|shard| shard.address == *address || shard.replicas.contains(address))?).copied()
    }

    /// The shard whose primary is at the address that a redirect names.
    ///
    /// Its host may be empty or `?`, or spelled in another way than here. Then the port decides, if only one primary has it. A node that was
    /// not meant redirects the request again.
    pub fn redirected_to(&self, address: &str) -> Option<ShardId> {
        // An IPv6 address has no brackets there.
        let (host, port) = address.rsplit_once(':')?;
        let port: u16 = port.parse().ok()?;
        let mut candidates = self.ids.iter().zip(&self.shards).filter(|(_, shard)| shard.address.port() == port);
        let named = candidates.clone().find(|(_, shard)| shard.address.is_at(host));
        named.or_else(|| candidates.next().filter(|_| candidates.next().is_none())).map(|(id, _)| *id)
    }

    /// Whether the server at `address` is the primary of a static shard, or has slots of a cluster. A cluster lists a failed primary for
    /// some time after its replica has taken over.
    pub fn is_serving(&self, address: &NodeAddr) -> bool {
        self.find(address).is_some_and(|id| self.mode == Mode::Static || self.first_slot(id).is_some())
    }

    /// The kind of servers.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Grows by one with every map that differs from its predecessor. This is weft's own count, not the cluster's.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The slots that `id` owns, as ascending disjoint ranges.
    pub fn ranges(&self, id: ShardId) -> Vec<RangeInclusive<u16>> {
        let mut ranges: Vec<RangeInclusive<u16>> = Vec::new();
        for (slot, _) in (0..SLOT_COUNT).zip(&self.owners).filter(|(_, owner)| **owner == id.0) {
            match ranges.last_mut() {
                Some(last) if *last.end() + 1 == slot => *last = *last.start()..=slot,
                _ => ranges.push(slot..=slot),
            }
        }
        ranges
    }

    /// The lowest slot that `id` owns.
    pub fn first_slot(&self, id: ShardId) -> Option<Slot> {
        Slot::new(self.owners.iter().position(|owner| *owner == id.0)? as u16)
    }

    /// How many slots have an owner.
    pub fn covered(&self) -> usize {
        self.owners.iter().filter(|owner| **owner != UNOWNED).count()
    }

    /// Whether `other` is equal except for its epoch.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.places_like(other)
            && self.shards == other.shards
            && self.primary_terms == other.primary_terms
            && self.id_checks == other.id_checks
            && self.moves == other.moves
    }

    /// Whether `other` has the same shards under the same numbers, with the same keys.
    pub fn places_like(&self, other: &Self) -> bool {
        let is_named_alike = self.shards.iter().map(|shard| &shard.name).eq(other.shards.iter().map(|shard| &shard.name));
        is_named_alike
            && self.ids == other.ids
            && self.mode == other.mode
            && self.owners == other.owners
            && self.affinity == other.affinity
            && self.ring == other.ring
    }
}

impl fmt::Debug for SlotMap {
    /// The shards with their ranges, not 16384 numbers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards: Vec<_> = self.ids().zip(&self.shards).map(|(id, shard)| (shard, self.ranges(id))).collect();
        f.debug_struct("SlotMap").field("epoch", &self.epoch).field("mode", &self.mode).field("shards", &shards).finish()
    }
}

/// No shard owns this slot.
const UNOWNED: u16 = u16::MAX;

/// The slots of a block have different owners. Also the highest number of shards in a map, which is above any cluster's.
const MIXED: u16 = u16::MAX - 1;

/// The number of slots in a block.
const BLOCK: usize = 64;

/// The slots of shard `index` when `count` shards divide them evenly; none if there are more shards than slots.
///
/// The division is that of `redis-cli --cluster create`, so keys stay on their shards when they move between a cluster and static shards.
pub fn share(index: usize, count: usize) -> Option<RangeInclusive<u16>> {
    let bound = |index: usize| ((index * usize::from(SLOT_COUNT) + count / 2) / count) as u16;
    let (first, next) = (bound(index), bound(index + 1));
    (first < next).then(|| first..=next - 1)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn shard(name: &str, port: u16) -> Shard {
        Shard { name: name.into(), address: NodeAddr::new("127.0.0.1", port).unwrap(), replicas: vec![] }
    }

    fn two_shards() -> SlotMap {
        SlotMap::new(Mode::Cluster, vec![(shard("a", 1), vec![0..=99, 200..=299]), (shard("b", 2), vec![100..=199])])
    }

    #[test]
    fn a_slot_leads_to_its_shard_or_to_none() {
        let map = two_shards();
        let owner = |slot| map.owner(Slot::new(slot).unwrap()).map(ShardId::index);
        assert_eq!(
            [owner(0), owner(63), owner(64), owner(99), owner(100), owner(200), owner(300), owner(16383)],
            [Some(0), Some(0), Some(0), Some(0), Some(1), Some(0), None, None]
        );
        assert_eq!(map.covered(), 300);
        assert_eq!(map.ranges(ShardId::new(0)), [0..=99, 200..=299]);
    }

    #[test]
    fn shards_are_found_by_name_and_by_any_address() {
        let mut b = shard("b", 2);
        b.replicas.push(NodeAddr::new("127.0.0.1", 3).unwrap());
        let map = SlotMap::new(Mode::Cluster, vec![(shard("a", 1), vec![]), (b, vec![])]);
        assert_eq!(map.shard_named("b"), Some(ShardId::new(1)));
        assert_eq!(map.find(&NodeAddr::new("127.0.0.1", 3).unwrap()), Some(ShardId::new(1)));
        assert_eq!(map.find(&NodeAddr::new("127.0.0.1", 4).unwrap()), None);
        assert_eq!(map.shard(ShardId::new(2)), None);
    }

    #[test]
    fn maps_agree_whatever_their_epoch() {
        assert!(two_shards().agrees_with(&two_shards().with_epoch(7)));
        assert_ne!(two_shards(), two_shards().with_epoch(7));
    }

    #[test]
    fn a_range_beyond_the_last_slot_is_cut() {
        let map = SlotMap::new(Mode::Cluster, vec![(shard("a", 1), vec![16380..=u16::MAX])]);
        assert_eq!(map.ranges(ShardId::new(0)), [16380..=16383]);
    }

    #[test]
    fn any_number_of_shards_covers_every_slot_once() {
        for count in (1..=100).chain([1000, 16383, 16384]) {
            let mut next = 0;
            for index in 0..count {
                let range = share(index, count).unwrap();
                assert_eq!(*range.start(), next, "shard {index} of {count}");
                next = *range.end() + 1;
            }
            assert_eq!(next, SLOT_COUNT, "{count} shards");
        }
    }
}
