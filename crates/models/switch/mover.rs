//! One attempt of `weft migrate` or `weft reshard`, as `Attempt`, `Mirror`, `carry_out` and `change_over` make it act.
//!
//! It may fence before any proxy has reported, because the real one waits only for the proxies that it has found attentive. Its own
//! reports change nothing that a switch depends on, so they make no epochs here.

use weft_shards::topology::layout::Phase;

use super::layouts::{Move, Turn, Version};
use super::world::World;
use super::{Event, Rule, Spec};

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(super) struct Mover {
    id: u64,
    layout: Version,
    stage: Stage,
    /// Whether the tracker of each side has reported the key.
    has_heard: [bool; 2],
    /// Whether the value is current that is on its way to the side that does not serve. The mover waits for the reply.
    copy: Option<bool>,
    /// Whether each proxy has reported the epoch of this switch.
    has_drained: [bool; 2],
}

/// What a mover does next.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, Hash)]
pub(super) enum Stage {
    Enter,
    Connect,
    ListMovers,
    Check { has_found: bool },
    KillMover,
    CopyAll,
    Begin,
    Drain,
    Fence,
    ListProxies,
    CutOff,
    Settle,
    FinalCopy,
    Switch,
    SwitchAndFail,
    Reverse,
    Clean,
    End,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    Do(Stage),
    Spread(usize),
    /// It finds the report of this proxy.
    SeeDrained(usize),
    /// It reads the key that a tracker has reported, and sends the copy.
    Follow,
    /// The copy arrives.
    Deliver,
}

impl Mover {
    /// How it connects matters only if there is another mover.
    pub(super) fn first(spec: &Spec, layout: Version) -> Self {
        Self { id: 1, stage: if spec.allows(Event::Successor) { Stage::Connect } else { Stage::CopyAll }, ..Self::second(layout) }
    }

    pub(super) fn second(layout: Version) -> Self {
        Self { id: 2, layout, stage: Stage::Enter, has_heard: [false; 2], copy: None, has_drained: [false; 2] }
    }

    pub(super) fn offer(&self, spec: &Spec, world: &World, mut push: impl FnMut(Step)) {
        if self.copy.is_some() {
            return push(Step::Deliver);
        }
        if matches!(self.stage, Stage::Connect | Stage::Drain | Stage::ListProxies | Stage::Reverse | Stage::Clean) {
            let mut behind = (0..spec.kind.keepers()).filter(|keeper| world.stored[*keeper].epoch < self.layout.epoch).peekable();
            if behind.peek().is_some() && spec.keeps(Rule::Spread) {
                return behind.map(Step::Spread).for_each(push);
            }
        }
        if matches!(self.stage, Stage::Begin | Stage::Drain) && self.has_heard.contains(&true) {
            push(Step::Follow);
        }
        if self.stage == Stage::Fence {
            let reports = |index: &usize| world.proxies[*index].is_some_and(|proxy| proxy.obeyed.epoch == self.layout.epoch);
            (0..spec.proxies).filter(reports).map(Step::SeeDrained).for_each(&mut push);
        }
        match self.stage {
            Stage::Begin if self.layout.switches == spec.switches => {}
            Stage::Settle if world.prepared.is_some() && spec.keeps(Rule::Settle) => {}
            stage => push(Step::Do(stage)),
        }
    }

    /// `None` if the attempt ends.
    pub(super) fn after(mut self, step: Step, spec: &Spec, world: &mut World) -> Option<Self> {
        match step {
            Step::Do(_) => self.stage = self.advance(spec, world)?,
            Step::Spread(keeper) => world.stored[keeper] = self.layout,
            Step::SeeDrained(index) => self.has_drained[index] = true,
            Step::Follow => self.send_copy(world),
            Step::Deliver => {
                let side = 1 - self.layout.home;
                if spec.kind == Move::Reshard && spec.keeps(Rule::CheckEachCopy) && world.stored[side].mover() != self.id {
                    return None;
                }
                world.is_current[side] = self.copy.take()?;
                // A reshard does not track its target. The result replaces this mover in `world`, so it does not hear itself.
                if spec.kind != Move::Reshard {
                    world.notify(side);
                }
            }
        }
        Some(self)
    }

    fn advance(&mut self, spec: &Spec, world: &mut World) -> Option<Stage> {
        let (side, other) = (self.layout.home, usize::from(self.id == 1));
        let late = world.proxies.iter_mut().zip(self.has_drained).filter_map(|(proxy, drained)| proxy.as_mut().filter(|_| !drained));
        Some(match self.stage {
            Stage::Enter if self.layout.mover() == 0 => return None,
            Stage::Enter => self.decide(Turn::SecondMover, Stage::Connect, spec, world).unwrap_or(Stage::Enter),
            Stage::Connect if self.layout.phase() == Some(Phase::Cleaning) => Stage::Clean,
            Stage::Connect if spec.kind == Move::Reshard => Stage::CopyAll,
            Stage::Connect => Stage::ListMovers,
            Stage::ListMovers => Stage::Check { has_found: world.movers[other].is_some_and(|other| other.stage > Stage::Connect) },
            Stage::Check { .. } if world.stored[self.layout.decider].mover() != self.id && spec.keeps(Rule::CheckAfterConnecting) => {
                return None;
            }
            Stage::Check { has_found: true } if spec.keeps(Rule::KillEarlierMover) => Stage::KillMover,
            Stage::Check { .. } => Stage::CopyAll,
            Stage::KillMover => {
                world.movers[other] = world.movers[other].and_then(Self::killed);
                Stage::CopyAll
            }
            Stage::CopyAll => {
                self.send_copy(world);
                Stage::Begin
            }
            Stage::Begin => self.decide(Turn::Copy, Stage::Drain, spec, world)?,
            Stage::Drain => self.decide(Turn::Drain, Stage::Fence, spec, world)?,
            Stage::Fence => self.decide(Turn::Fence, Stage::ListProxies, spec, world)?,
            Stage::ListProxies => {
                late.for_each(|proxy| proxy.list(side));
                Stage::CutOff
            }
            Stage::CutOff => {
                late.filter(|_| spec.keeps(Rule::CutOff)).for_each(|proxy| proxy.kill(side));
                self.has_drained = [false; 2];
                Stage::Settle
            }
            Stage::Settle => Stage::FinalCopy,
            Stage::FinalCopy => {
                if self.has_heard.contains(&true) && spec.keeps(Rule::FinalCopy) {
                    self.send_copy(world);
                }
                Stage::Switch
            }
            Stage::Switch if spec.kind == Move::Reshard => self.decide(Turn::Switch, Stage::Clean, spec, world)?,
            Stage::Switch => self.decide(Turn::Switch, Stage::Reverse, spec, world)?,
            Stage::SwitchAndFail => {
                world.decide(spec, self.layout, Turn::Switch);
                return None;
            }
            Stage::Reverse => {
                self.has_heard[side] &= spec.keeps(Rule::TrackBothSides);
                Stage::Begin
            }
            Stage::Clean => {
                // A deletion is like a copy that lacks every write.
                self.copy = Some(false);
                Stage::End
            }
            Stage::End => self.decide(Turn::EndReshard, Stage::End, spec, world)?,
        })
    }

    /// Returns `next` if the decider accepts `turn`. After a switch that was given up, the mover begins another one.
    fn decide(&mut self, turn: Turn, next: Stage, spec: &Spec, world: &mut World) -> Option<Stage> {
        let wanted = self.layout.after(turn);
        self.layout = world.decide(spec, self.layout, turn);
        if self.layout != wanted {
            self.has_drained = [false; 2];
        }
        (self.layout.mover() == self.id).then_some(if self.layout == wanted { next } else { Stage::Begin })
    }

    fn send_copy(&mut self, world: &World) {
        (self.has_heard, self.copy) = ([false; 2], Some(world.is_current[self.layout.home]));
    }

    /// The switch goes by another connection. So after its final copy, an attempt still tries that.
    fn killed(self) -> Option<Self> {
        (self.stage == Stage::Switch && self.copy.is_none()).then_some(Self { stage: Stage::SwitchAndFail, ..self })
    }

    pub(super) fn hear(&mut self, side: usize) {
        self.has_heard[side] |= self.stage > Stage::CopyAll && self.stage < Stage::Clean;
    }

    pub(super) fn outdate_copy(&mut self) {
        self.copy = self.copy.and(Some(false));
    }
}
