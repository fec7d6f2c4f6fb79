//! The steps of a computed transaction: its commands, with each SORT with patterns replaced by reads and writes.
//!
//! Which keys such a SORT reads depends on the commands before it. So each round runs the whole transaction on copies, with the keys that
//! are known so far: at first only those of the SORT's source. What the SORT finds tells which further keys it reads, and which values
//! STORE stores. The transaction ends with the first round that has read and stored everything it had to; only that round counts. Without
//! interference that takes two rounds, three where LIMIT excludes some values, and one more for STORE.
//!
//! After a command that picks at random (SPOP), each round may read other keys. Then there are more rounds, until `lock_wait_timeout` is
//! over.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_redis::command::{self, KeyError, Keys, Lookup, Sort};
use weft_redis::resp::{Proto, is_error};
use weft_txn::ExecError;
use weft_txn::watch::Watch;

use crate::as_sent::{self, AsSent};
use crate::command::CrossShardCommand;
use crate::computations::Computations;
use crate::notes::Message;
use crate::room;
use crate::round::{Round, Setback};
use crate::search::Search;
use crate::sort::{Reads, array};
use crate::worked::Worked;

/// The steps, in the order of the client's commands.
pub(super) struct Steps<'a> {
    steps: Vec<Step>,
    pub(super) search: &'a mut Search,
    /// The messages that the scripts have published in the last round, each with the index of the client's command.
    pub(super) messages: Vec<(usize, Message)>,
    /// The commands that this round does not run on copies, in order.
    pub(super) as_sent: Vec<AsSent>,
}

enum Step {
    /// A command that a server carries out.
    Plain(Box<CrossShardCommand>),
    /// A command that commits [as it is](crate::as_sent).
    AsSent(Box<CrossShardCommand>),
    Sort(Box<Sorting>),
}

/// A SORT with patterns, and what is known about it.
struct Sorting {
    sort: Sort,
    db: u32,
    wanted: BTreeSet<Lookup>,
    /// The values for STORE, as the last round found them. `None`: none, because of an error.
    values: Option<Vec<Option<Bytes>>>,
    /// The reads of this round, and the number of its commands, with those that store.
    reads: Reads,
    commands: usize,
}

impl<'a> Steps<'a> {
    /// The steps of `commands`.
    pub(super) fn of(commands: Vec<CrossShardCommand>, search: &'a mut Search) -> Result<Self, ExecError> {
        let step = |command: CrossShardCommand| {
            if !matches!(command::keys(command.spec, &command.request, &mut Keys::new()), Err(KeyError::Pattern | KeyError::Get)) {
                return Ok(Step::Plain(Box::new(command)));
            }
            let sort = Sort::parse(command.spec, &command.request).map_err(|text| ExecError::Rejected(text.to_owned()))?;
            let (wanted, reads) = (BTreeSet::new(), Reads::default());
            Ok(Step::Sort(Box::new(Sorting { sort, db: command.db, wanted, values: None, reads, commands: 0 })))
        };
        let steps = commands.into_iter().map(step).collect::<Result<_, _>>()?;
        Ok(Self { steps, search, messages: Vec::new(), as_sent: Vec::new() })
    }

    /// Takes the commands that [need no copies](as_sent::choose) out of the runs.
    pub(super) fn spare_copies(&mut self, watch: Option<&Watch>, evicts: bool) {
        // Only a run shows which keys a SORT reads.
        let commands: Option<Vec<_>> = self.steps.iter().map(Step::command).collect();
        let chosen = commands.map(|commands| as_sent::choose(&commands, self.search, watch, evicts)).unwrap_or_default();
        if std::mem::replace(&mut self.search.as_sent, chosen.len()) != chosen.len() {
            self.search.forget();
        }
        let mark = |(index, step)| match step {
            Step::Plain(command) if chosen.contains(&index) => Step::AsSent(command),
            step => step,
        };
        self.steps = std::mem::take(&mut self.steps).into_iter().enumerate().map(mark).collect();
    }

    /// Whether one of them may change data.
    pub(super) fn write(&self) -> bool {
        self.steps.iter().any(|step| match step {
            Step::Plain(command) | Step::AsSent(command) => command.writes(),
            Step::Sort(sorting) => sorting.sort.destination().is_some(),
        })
    }

    /// The memory for long names, and for the keys and names that they have found.
    pub(super) fn weight(&self) -> usize {
        let of_listed = |name: &Bytes| room::ELEMENT_BYTES + room::COPIES * name.len();
        let of_step = |step: &Step| match step {
            Step::Plain(command) | Step::AsSent(command) => {
                let names: usize = command.key_names().map(room::of_name).sum();
                let views: usize = command.views.iter().flat_map(|(_, view)| view.iter()).map(of_listed).sum();
                let patterns: usize = command.views.iter().map(|(name, _)| room::of_name(name)).sum();
                command.hidden * room::FOUND_KEY_BYTES + names + views + patterns
            }
            Step::Sort(sorting) => room::of_lookups(&sorting.wanted),
        };
        self.steps.iter().map(of_step).sum()
    }

    /// The memory for their arguments, other than keys, on the way to the compute shard.
    pub(super) fn sent_bytes(&self) -> usize {
        let of_step = |step: &Step| match step {
            Step::Plain(command) => {
                let words: usize = command.request.args_from(0).map(<[u8]>::len).sum();
                let names: usize = command.key_names().map(<[u8]>::len).sum();
                room::COPIES * words.saturating_sub(names)
            }
            Step::AsSent(_) | Step::Sort(_) => 0,
        };
        self.steps.iter().map(of_step).sum()
    }

    /// How many rounds the steps take without interference.
    pub(super) fn rounds_owed(&self) -> u32 {
        self.steps.iter().map(|step| if let Step::Sort(_) = step { ROUNDS_OF_SORT } else { 0 }).sum()
    }

    /// The commands that a server has to carry out in this round.
    pub(super) fn commands(&mut self, computations: &Computations) -> Result<Vec<CrossShardCommand>, ExecError> {
        let (mut commands, map) = (Vec::with_capacity(self.steps.len()), computations.shards.upstreams.map());
        self.as_sent.clear();
        for (index, step) in self.steps.iter_mut().enumerate() {
            if let Step::Plain(command) | Step::AsSent(command) = step {
                command.keys.iter_mut().for_each(|(_, place)| *place = place.followed(&map));
            }
            match step {
                Step::Plain(command) => commands.push(CrossShardCommand::clone(command)),
                Step::AsSent(command) => self.as_sent.push(AsSent::new(index, commands.len(), command)),
                Step::Sort(sorting) => {
                    self.search.forget();
                    commands.extend(sorting.begin(computations)?);
                }
            }
        }
        Ok(commands)
    }

    /// Returns `error`. What the search lacks then refers to the client's commands, not to this round's.
    pub(super) fn own_error(&mut self, error: ExecError) -> ExecError {
        let ends = self.steps.iter().scan(0, |end, step| {
            *end += step.commands();
            Some(*end)
        });
        let ends: Vec<usize> = ends.collect();
        self.search.lacking.iter_mut().for_each(|(command, _)| *command = ends.partition_point(|end| end <= command));
        error
    }

    /// The replies to the client's commands, unless another round is needed. Keeps the messages of `worked`. A command that commits as it
    /// is has an empty reply until then.
    pub(super) fn replies(&mut self, computations: &Computations, worked: &Worked, proto: Proto) -> Round<Vec<Bytes>> {
        self.messages.clear();
        let (mut rest, mut own) = (&worked.replies[..], Vec::with_capacity(self.steps.len()));
        // The steps behind a SORT without a reply have not seen its effect, but they will probably read the same keys.
        for (index, step) in self.steps.iter_mut().enumerate() {
            if matches!(step, Step::Plain(_))
                && let Some(notes) = worked.notes.get(&(worked.replies.len() - rest.len()))
            {
                self.messages.extend(notes.messages.iter().map(|message| (index, message.clone())));
            }
            let some = rest.split_off(..step.commands()).ok_or(ExecError::Unreachable)?;
            own.extend(match step {
                Step::Plain(_) => some.first().cloned(),
                Step::AsSent(_) => Some(Bytes::new()),
                Step::Sort(sorting) => sorting.end(computations, some, proto)?,
            });
        }
        if own.len() == self.steps.len() { Ok(own) } else { Err(Setback::More) }
    }
}

impl Step {
    fn command(&self) -> Option<&CrossShardCommand> {
        match self {
            Self::Plain(command) | Self::AsSent(command) => Some(command),
            Self::Sort(_) => None,
        }
    }

    /// The number of its commands in this round.
    fn commands(&self) -> usize {
        match self {
            Self::Plain(_) => 1,
            Self::AsSent(_) => 0,
            Self::Sort(sorting) => sorting.commands,
        }
    }
}

impl Sorting {
    /// The commands of this round.
    fn begin(&mut self, computations: &Computations) -> Result<Vec<CrossShardCommand>, ExecError> {
        self.reads = computations.reads(&self.sort, &self.wanted, self.db)?;
        let mut commands = Vec::from_iter(self.reads.commands.iter().cloned().map(CrossShardCommand::from));
        if let (Some(values), Some(destination)) = (&self.values, self.sort.destination()) {
            commands.extend(computations.stored_on_copies(values, destination, self.db)?);
        }
        self.commands = commands.len();
        Ok(commands)
    }

    /// The reply to the SORT, from this round's `replies`. `None` if it needs another round.
    fn end(&mut self, computations: &Computations, replies: &[Bytes], proto: Proto) -> Result<Option<Bytes>, ExecError> {
        let (read, stored) = replies.split_at_checked(self.reads.commands.len()).ok_or(ExecError::Unreachable)?;
        let (values, reply) = match computations.arranged(&self.sort, &self.reads, read, &mut self.wanted) {
            Ok(values) => (Some(values), None),
            Err(Setback::Failed(ExecError::Refused(error))) => (None, Some(error)),
            Err(Setback::Failed(error)) => return Err(error),
            Err(_) => return Ok(None),
        };
        if self.sort.destination().is_none() {
            return Ok(Some(reply.unwrap_or_else(|| array(values.as_deref().unwrap_or_default(), proto))));
        }
        if self.values != values {
            self.values = values;
            return Ok(None);
        }
        let count = values.map_or(0, |values| values.len());
        let reply = reply.or_else(|| stored.iter().find(|reply| is_error(reply)).cloned());
        Ok(Some(reply.unwrap_or_else(|| Bytes::from(format!(":{count}\r\n")))))
    }
}

/// One round each for the source, the weights, the values and the store.
const ROUNDS_OF_SORT: u32 = 4;
