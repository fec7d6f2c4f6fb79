//! A model check of [`TrackedKeys`], and of how a [group](crate::txn::watch::group) takes a tracked watch over. To its client, such a watch
//! equals one on a connection of its own, which [`isolation`](super::isolation) explores.
//!
//! One client watches one key. Other clients of the connection have it tracked, too, and any client writes it.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};

use bytes::Bytes;
use stateright::{Checker, Model, Property};

use crate::upstream::{Mark, TrackedKeys};

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// The group trusts the reports that have arrived.
    NotAsked,
    /// The question leaves before the group's WATCH is answered.
    AskedFirst,
    /// The reply to the question is not compared with the one at WATCH.
    NotCounted,
    /// The table outlives its connection.
    KeptAfterLoss,
    /// A push without names is ignored.
    FlushIgnored,
    /// The EXISTS that tracks the key may be the one that deletes it.
    OneExists,
}

struct Rules(Option<Mutant>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    table: Table,
    key: Key,
    is_tracked: bool,
    requests: VecDeque<Request>,
    frames: VecDeque<Frame>,
    /// How many other clients have watched the key.
    others: u8,
    /// Whether the key was written or has expired: since the client's WATCH was sent, and since the server ran it.
    since_sent: Option<bool>,
    since_run: Option<bool>,
    begun: Option<(Mark, bool)>,
    /// Whether the group's WATCH has noticed a change.
    group: Option<bool>,
    is_asked: bool,
    verdict: Option<Verdict>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Table(TrackedKeys);

impl Hash for Table {
    fn hash<H: Hasher>(&self, state: &mut H) {
        format!("{:?}", self.0).hash(state);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Key {
    #[default]
    Missing,
    Present,
    /// Its time is over, and the server has not noticed.
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Request {
    Exists,
    Watch { is_own: bool },
    Ask,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Frame {
    Reply(Request, bool),
    Report,
    Flushed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Verdict {
    Stays,
    Changed,
    Lost,
    Committed { was_changed: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Act {
    Watch {
        is_own: bool,
    },
    Run,
    Receive,
    Write,
    Expire,
    /// Of another database: the server forgets what it tracks, and the key stays.
    Flush,
    Reconnect,
    GroupWatch,
    Ask,
    Exec,
}

const NAMES: [Bytes; 1] = [Bytes::from_static(b"key")];

impl World {
    fn change(&mut self, key: Key) {
        self.key = key;
        [&mut self.since_sent, &mut self.since_run, &mut self.group].into_iter().flatten().for_each(|is_changed| *is_changed = true);
    }

    fn report(&mut self) {
        self.frames.extend(std::mem::take(&mut self.is_tracked).then_some(Frame::Report));
    }

    fn watch(&mut self, is_own: bool, mutant: Option<Mutant>) -> Option<()> {
        match is_own {
            true => self.since_sent.replace(false).is_none().then_some(())?,
            false => self.others = Some(self.others + 1).filter(|others| *others <= 2)?,
        }
        self.requests.extend((mutant != Some(Mutant::OneExists)).then_some(Request::Exists));
        self.requests.push_back(Request::Watch { is_own });
        Some(())
    }

    fn run(&mut self) -> Option<()> {
        let request = self.requests.pop_front()?;
        self.frames.extend((request != Request::Exists).then_some(Frame::Reply(request, self.key == Key::Present)));
        // The server reports to the connection that runs the command behind the reply.
        if self.key == Key::Expired {
            self.key = Key::Missing;
            self.report();
        }
        if let Request::Watch { is_own } = request {
            self.is_tracked = true;
            self.since_run = self.since_run.or(is_own.then_some(false));
        }
        Some(())
    }

    fn receive(&mut self, mutant: Option<Mutant>) -> Option<()> {
        match self.frames.pop_front()? {
            Frame::Reply(Request::Watch { is_own }, exists) => {
                let mark = self.table.0.track(&NAMES);
                self.begun = self.begun.or(is_own.then_some((mark, exists)));
            }
            Frame::Reply(_, exists) => self.judge(Some(exists).filter(|_| mutant != Some(Mutant::NotCounted)))?,
            Frame::Report => self.table.0.invalidate(&NAMES[0]),
            Frame::Flushed if mutant == Some(Mutant::FlushIgnored) => {}
            Frame::Flushed => self.table.0.forget(),
        }
        Some(())
    }

    fn judge(&mut self, exists: Option<bool>) -> Option<()> {
        let (mark, existed) = self.begun?;
        self.verdict = Some(match self.table.0.verdict(&NAMES, mark, exists.is_none_or(|exists| exists == existed)) {
            Some(true) => Verdict::Stays,
            Some(false) => Verdict::Changed,
            None => Verdict::Lost,
        });
        Some(())
    }
}

impl Model for Rules {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        use Act::*;
        if matches!(world.verdict, None | Some(Verdict::Stays)) {
            acts.extend([
                Watch { is_own: true },
                Watch { is_own: false },
                Run,
                Receive,
                Write,
                Expire,
                Flush,
                Reconnect,
                GroupWatch,
                Ask,
                Exec,
            ]);
        }
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = world.clone();
        match act {
            Act::Watch { is_own } => next.watch(is_own, self.0)?,
            Act::Run => next.run()?,
            Act::Receive => next.receive(self.0)?,
            Act::Write => {
                next.change(Key::Present);
                next.report();
            }
            Act::Expire if world.key == Key::Present => next.change(Key::Expired),
            Act::Flush => {
                next.is_tracked = false;
                next.frames.push_back(Frame::Flushed);
            }
            Act::Reconnect => {
                (next.is_tracked, next.requests, next.frames) = Default::default();
                if self.0 != Some(Mutant::KeptAfterLoss) {
                    next.table.0.forget();
                }
            }
            Act::GroupWatch if world.begun.is_some() && world.group.is_none() => next.group = Some(false),
            Act::Ask if world.begun.is_some() && !world.is_asked && (world.group.is_some() || self.0 == Some(Mutant::AskedFirst)) => {
                next.is_asked = true;
                if self.0 == Some(Mutant::NotAsked) { next.judge(None)? } else { next.requests.push_back(Request::Ask) }
            }
            Act::Exec if world.verdict.is_some() && world.group == Some(false) => {
                next.verdict = Some(Verdict::Committed { was_changed: world.since_run? });
            }
            Act::Expire | Act::GroupWatch | Act::Ask | Act::Exec => return None,
        }
        (next.requests.len() + next.frames.len() <= 4).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SAFE, |_, world: &World| world.verdict != Some(Verdict::Committed { was_changed: true })),
            Property::always(FOUNDED, |_, world: &World| world.verdict != Some(Verdict::Changed) || world.since_sent == Some(true)),
            Property::sometimes("it commits", |_, world: &World| matches!(world.verdict, Some(Verdict::Committed { .. }))),
        ]
    }
}

const SAFE: &str = "EXEC commits only if the key has not changed";
const FOUNDED: &str = "a watch is broken only if its key has changed";

#[test]
fn a_tracked_watch_tells_the_truth() {
    Rules(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    for (mutant, property) in [NotAsked, AskedFirst, NotCounted, KeptAfterLoss, FlushIgnored]
        .map(|mutant| (mutant, SAFE))
        .into_iter()
        .chain([(OneExists, FOUNDED)])
    {
        assert!(Rules(Some(mutant)).checker().spawn_bfs().join().discovery(property).is_some(), "{mutant:?}");
    }
}
