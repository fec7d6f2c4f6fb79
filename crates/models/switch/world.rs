//! The state of the model, and what the servers do.
//!
//! A value is only *current* or not: it has every acknowledged write, or lacks one. A write changes the value as INCR does, so it repairs
//! no loss. Thus any number of commands leads to few states.

use super::layouts::{Turn, Version};
use super::mover::{self, Mover};
use super::proxy::{self, Proxy};
use super::{Event, Rule, Spec};

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(super) struct World {
    /// The layout at each keeper.
    pub(super) stored: [Version; 3],
    /// The value at each side.
    pub(super) is_current: [bool; 2],
    /// The side at which a prepared transaction has locked the key.
    pub(super) prepared: Option<usize>,
    /// The processes that run.
    pub(super) proxies: [Option<Proxy>; 2],
    pub(super) movers: [Option<Mover>; 2],
    pub(super) give_ups_left: u8,
    pub(super) fault: Option<Fault>,
}

/// What a command must never be.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(super) enum Fault {
    StrayWrite,
    StaleRead,
    Straddling,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Act {
    Proxy(usize, proxy::Step),
    Mover(usize, mover::Step),
    /// A process that starts has the layout of the keeper in its file.
    StartProxy {
        index: usize,
        keeper: usize,
    },
    StartSuccessor {
        keeper: usize,
    },
    Finish {
        keeper: usize,
    },
    /// The proxy that is always on time writes.
    Write,
    /// A resolver commits the prepared transaction.
    Resolve,
}

impl World {
    pub(super) fn new(spec: &Spec) -> Self {
        let (first, begun) = spec.kind.layouts();
        Self {
            stored: [begun; 3],
            is_current: [true, false],
            prepared: None,
            proxies: [0, 1].map(|index| (index < spec.proxies && !spec.allows(Event::LateStart)).then(|| Proxy::new(first))),
            movers: [Some(Mover::first(spec, begun)), None],
            give_ups_left: spec.give_ups,
            fault: None,
        }
    }

    pub(super) fn offer(&self, spec: &Spec, acts: &mut Vec<Act>) {
        if self.fault.is_some() {
            return;
        }
        for index in 0..spec.proxies {
            match &self.proxies[index] {
                Some(proxy) => proxy.offer(spec, self, |step| acts.push(Act::Proxy(index, step))),
                None => acts.extend((0..spec.kind.keepers()).map(|keeper| Act::StartProxy { index, keeper })),
            }
        }
        for (index, mover) in self.movers.iter().enumerate() {
            mover.inspect(|mover| mover.offer(spec, self, |step| acts.push(Act::Mover(index, step))));
        }
        for keeper in 0..spec.kind.keepers() {
            if spec.allows(Event::Successor) && self.movers[1].is_none() && self.newest().mover() == 1 {
                acts.push(Act::StartSuccessor { keeper });
            }
            if spec.allows(Event::Finish) && self.newest().migration.is_some() {
                acts.push(Act::Finish { keeper });
            }
        }
        if self.prepared.is_some() {
            acts.push(Act::Resolve);
        } else if !self.newest().is_switching() {
            acts.push(Act::Write);
        }
    }

    pub(super) fn perform(&mut self, spec: &Spec, act: Act) {
        match act {
            Act::Proxy(index, step) => self.proxies[index] = self.proxies[index].map(|proxy| proxy.after(step, spec, self)),
            Act::Mover(index, step) => self.movers[index] = self.movers[index].and_then(|mover| mover.after(step, spec, self)),
            Act::StartProxy { index, keeper } => self.proxies[index] = Some(Proxy::new(self.stored[keeper])),
            Act::StartSuccessor { keeper } => self.movers[1] = Some(Mover::second(self.stored[keeper])),
            Act::Finish { keeper } => _ = self.decide(spec, self.stored[keeper], Turn::Finish),
            Act::Write => self.write(self.newest().home),
            Act::Resolve => self.prepared.take().into_iter().for_each(|side| self.write(side)),
        }
    }

    /// The layout that says which side serves.
    pub(super) fn newest(&self) -> Version {
        self.stored[0].or_newer(self.stored[1]).or_newer(self.stored[2])
    }

    /// The script `STORE` at the decider of `base`. Returns what that has afterwards.
    pub(super) fn decide(&mut self, spec: &Spec, base: Version, turn: Turn) -> Version {
        let stored = &mut self.stored[base.decider];
        if stored.epoch <= base.epoch || !spec.keeps(Rule::CompareAndSet) {
            *stored = base.after(turn);
        }
        *stored
    }

    /// Applies a write that is acknowledged.
    pub(super) fn write(&mut self, side: usize) {
        self.touch(side);
        self.is_current[1 - side] = false;
        self.movers.iter_mut().flatten().for_each(Mover::outdate_copy);
    }

    /// Applies a write that no client relies on.
    pub(super) fn touch(&mut self, side: usize) {
        if side != self.newest().home {
            self.fault = Some(Fault::StrayWrite);
        }
        self.notify(side);
    }

    /// Tells those who track `side` that the key has changed.
    pub(super) fn notify(&mut self, side: usize) {
        self.movers.iter_mut().flatten().for_each(|mover| mover.hear(side));
    }

    pub(super) fn has_every_write(&self, side: usize) -> bool {
        self.is_current[side] && self.prepared != Some(1 - side)
    }

    /// Whether no switch is left to give up, and every proxy works at the side that serves after so many `switches`.
    pub(super) fn serves_after(&self, spec: &Spec, switches: u64) -> bool {
        let layout = self.newest();
        (layout.switches, layout.home, self.give_ups_left) == (switches, switches as usize % 2, 0)
            && self.proxies[..spec.proxies].iter().all(|proxy| proxy.is_some_and(|proxy| proxy.works_by(layout)))
    }
}
