//! A proxy, as `Follower`, `Register` and `Handshake` make it act. It has one command at a time, and one connection to the key's server.
//!
//! A command may be executed at any moment while that connection is open. Only then does the model choose what kind of command it is. A
//! proxy that is in doubt executes no command for the key, so it is like one that holds its clients back.

use super::layouts::{Turn, Version};
use super::world::{Fault, World};
use super::{Event, Rule, Spec};

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(super) struct Proxy {
    known: Version,
    pub(super) obeyed: Version,
    /// The number of switches in the layout that has routed the running command.
    command: Option<u64>,
    link: Link,
    /// The side to which a write is on its way that has timed out.
    abandoned: Option<usize>,
    /// Whether a mover has found the connection in CLIENT LIST, and will kill it.
    is_listed: bool,
}

/// How far the handshake is. A cluster's node shows no fence.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Link {
    Closed,
    Named,
    /// Only a mutant reads first.
    Unnamed {
        fence: Option<u64>,
    },
    Answered {
        fence: Option<u64>,
    },
    Open,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    /// It learns the layout of this keeper, or spreads its own.
    Compare(usize),
    Obey,
    GiveUp,
    Route,
    Handshake,
    Fail,
    Read,
    Write,
    Prepare,
    TimeOut,
    LateWrite,
}

impl Proxy {
    pub(super) fn new(layout: Version) -> Self {
        Self { known: layout, obeyed: layout, command: None, link: Link::Closed, abandoned: None, is_listed: false }
    }

    pub(super) fn offer(&self, spec: &Spec, world: &World, mut push: impl FnMut(Step)) {
        let mut offer = |step, is_possible: bool| _ = is_possible.then(|| push(step));
        let (is_idle, is_open) = (self.command.is_none(), self.link == Link::Open);
        for (keeper, stored) in world.stored[..spec.kind.keepers()].iter().enumerate() {
            offer(Step::Compare(keeper), *stored != self.known);
        }
        offer(Step::Obey, self.known != self.obeyed && (is_idle || !self.must_drain(spec)));
        offer(Step::GiveUp, world.give_ups_left > 0 && self.known.is_switching());
        offer(Step::Route, is_idle && !self.obeyed.is_switching());
        offer(Step::Handshake, !is_open && (!is_idle || self.link != Link::Closed));
        offer(Step::Fail, !is_idle && !is_open);
        offer(Step::LateWrite, self.abandoned.is_some());
        if !is_idle && is_open && world.prepared != Some(self.obeyed.home) {
            offer(Step::Read, true);
            offer(Step::Write, true);
            offer(Step::Prepare, spec.allows(Event::Prepare));
            offer(Step::TimeOut, spec.allows(Event::Timeout) && self.abandoned.is_none());
        }
    }

    pub(super) fn after(mut self, step: Step, spec: &Spec, world: &mut World) -> Self {
        let side = self.obeyed.home;
        if matches!(step, Step::Read | Step::Write | Step::Prepare) && self.command.take() != Some(world.newest().switches) {
            world.fault = Some(Fault::Straddling);
        }
        match step {
            Step::Compare(keeper) if world.stored[keeper].epoch < self.known.epoch => world.stored[keeper] = self.known,
            Step::Compare(keeper) => self.known = self.known.or_newer(world.stored[keeper]),
            Step::Obey if self.known.home == side => self.obeyed = self.known,
            Step::Obey => self = Self { obeyed: self.known, ..self.closed() },
            Step::GiveUp => {
                world.give_ups_left -= 1;
                self.known = world.decide(spec, self.known, Turn::Copy);
            }
            Step::Route => self.command = Some(self.obeyed.switches),
            Step::Handshake => self.shake_hands(spec, world),
            Step::Fail => self.command = None,
            Step::Read if world.has_every_write(side) => {}
            Step::Read => world.fault = Some(Fault::StaleRead),
            Step::Write => world.write(side),
            Step::Prepare => world.prepared = Some(side),
            Step::TimeOut => self = Self { command: None, abandoned: Some(side), ..self.closed() },
            Step::LateWrite => self.abandoned.take().into_iter().for_each(|side| world.touch(side)),
        }
        self
    }

    fn must_drain(&self, spec: &Spec) -> bool {
        let has_missed = self.known.switches != self.obeyed.switches && spec.keeps(Rule::DrainAfterMissedSwitches);
        self.known.is_switching() || self.known.home != self.obeyed.home || has_missed
    }

    fn shake_hands(&mut self, spec: &Spec, world: &World) {
        match self.link {
            Link::Closed if spec.keeps(Rule::NameBeforeReading) => self.link = Link::Named,
            Link::Closed => self.link = Link::Unnamed { fence: self.read_fence(spec, world) },
            Link::Named => self.link = Link::Answered { fence: self.read_fence(spec, world) },
            Link::Unnamed { fence } => self.link = Link::Answered { fence },
            Link::Answered { fence } if fence.unwrap_or(self.known.fence()) > self.obeyed.epoch && spec.keeps(Rule::Fence) => {
                *self = self.closed();
            }
            Link::Answered { .. } | Link::Open => self.link = Link::Open,
        }
    }

    /// In a cluster the scout reads the layout instead, on a connection of its own.
    fn read_fence(&mut self, spec: &Spec, world: &World) -> Option<u64> {
        let stored = world.stored[self.obeyed.home];
        if self.obeyed.cluster.is_none() {
            return Some(stored.fence());
        }
        if self.known.migration.is_some() && spec.keeps(Rule::FreshLook) {
            self.known = self.known.or_newer(stored);
        }
        None
    }

    /// CLIENT LIST at `side`.
    pub(super) fn list(&mut self, side: usize) {
        self.is_listed |= self.obeyed.home == side && !matches!(self.link, Link::Closed | Link::Unnamed { .. });
    }

    /// CLIENT KILL at `side`. The command may go on with a new connection.
    pub(super) fn kill(&mut self, side: usize) {
        self.abandoned.take_if(|at| *at == side);
        if self.is_listed {
            *self = self.closed();
        }
    }

    fn closed(self) -> Self {
        Self { link: Link::Closed, is_listed: false, ..self }
    }

    pub(super) fn works_by(&self, layout: Version) -> bool {
        self.obeyed == layout && self.link == Link::Open && self.command.is_some()
    }
}
