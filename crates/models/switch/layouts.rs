//! weft's own layouts and their transitions. Some transitions visit every slot, so each is computed once, and a state has only references.

use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::{Mutex, OnceLock};
use std::{fmt, ptr};

use weft_redis::slot::SLOT_COUNT;
use weft_settings::config::{StaticConfig, StaticShard};
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::layout::{CLUSTER, Change, Cluster, Layout, Phase, Side};

/// How the key moves. All but the first are migrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    Reshard,
    ToShard,
    ToCluster,
    /// One shard of the source decides, and the other has the key.
    FromTwoShards,
}

/// An interned layout.
#[derive(Clone, Copy)]
pub(super) struct Version(&'static Entry);

pub(super) struct Entry {
    layout: Layout,
    /// The server that has the key, which is in the last slot.
    pub(super) home: usize,
    /// The server of [`Layout::decider`].
    pub(super) decider: usize,
    next: [OnceLock<Version>; Turn::Finish as usize + 1],
}

/// A transition.
#[derive(Clone, Copy)]
pub(super) enum Turn {
    FirstMover,
    SecondMover,
    Copy,
    Drain,
    Fence,
    Switch,
    EndReshard,
    Finish,
}

impl Move {
    /// The layout of the source's file, and the one with which the first mover begins.
    pub(super) fn layouts(self) -> (Version, Version) {
        let address = |name: &str| NodeAddr::new(name, 6379).unwrap();
        let shard = |name: &str| StaticShard { name: name.into(), address: address(name), sentinel: None, slots: Vec::new() };
        let of = |names: &[&str]| Layout::of(&StaticConfig::of(names.iter().copied().map(shard).collect()));
        let first = of(if self == Self::FromTwoShards { &["other", "source"] } else { &["source"] });
        let begun = match self {
            Self::Reshard => {
                // So few slots move in one step.
                let change = Change { add: vec![shard("target")], weights: vec![("source".into(), 15)], ..Change::default() };
                first.planned(&change).unwrap().stepped()
            }
            Self::ToShard | Self::FromTwoShards => first.migrating(of(&["target"]).serving(), 0, Vec::new()),
            Self::ToCluster => first.migrating(
                Side { cluster: Some(Cluster { seeds: vec![address("target")], databases: 1 }), ..Side::default() },
                0,
                Vec::new(),
            ),
        };
        (Version::of(first), Version::of(begun).after(Turn::FirstMover))
    }

    /// How many servers store the layout.
    pub(super) fn keepers(self) -> usize {
        if self == Self::FromTwoShards { 3 } else { 2 }
    }
}

impl Version {
    fn of(layout: Layout) -> Self {
        static ALL: Mutex<Vec<Version>> = Mutex::new(Vec::new());
        let mut all = ALL.lock().unwrap();
        if let Some(known) = all.iter().find(|known| known.layout == layout) {
            return *known;
        }
        let owner = layout.members.iter().find(|member| member.slots.iter().any(|slots| slots.contains(&(SLOT_COUNT - 1))));
        let (home, decider) = (server(owner.map_or(CLUSTER, |member| &member.name)), server(layout.decider()));
        let new = Self(Box::leak(Box::new(Entry { layout, home, decider, next: Default::default() })));
        all.push(new);
        new
    }

    pub(super) fn after(self, turn: Turn) -> Self {
        *self.next[turn as usize].get_or_init(|| {
            Self::of(match turn {
                Turn::FirstMover => self.for_mover(1),
                Turn::SecondMover => self.for_mover(2),
                Turn::Copy => self.in_phase(Phase::Copying),
                Turn::Drain => self.in_phase(Phase::Draining),
                Turn::Fence => self.in_phase(Phase::Fenced),
                Turn::Switch => self.switched(0),
                Turn::EndReshard => self.with(|reshard| reshard.step = None).stepped(),
                Turn::Finish => self.finished(),
            })
        })
    }

    pub(super) fn or_newer(self, other: Self) -> Self {
        if other.epoch > self.epoch { other } else { self }
    }
}

impl Deref for Version {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        self.0
    }
}

impl Deref for Entry {
    type Target = Layout;

    fn deref(&self) -> &Layout {
        &self.layout
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        ptr::eq(self.0, other.0)
    }
}

impl Hash for Version {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        ptr::hash(self.0, hasher);
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "epoch {} ({:?}, key at {})", self.epoch, self.phase(), self.home)
    }
}

/// The number of the server of `keeper`. The two that may have the key are the *sides* 0 and 1.
fn server(keeper: &str) -> usize {
    match keeper {
        "source" => 0,
        "target" | CLUSTER => 1,
        _ => 2,
    }
}
