//! The request that runs plain commands under a [shared hold](crate::hold::shared) and releases their locks, and its answer (`held.lua`).

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::command::{is_plain_set, is_unbounded_read, returns_data};
use weft_redis::resp::{FrameWriter, Pieces, Proto, Value};
use weft_routing::route::Routed;
use weft_shards::topology::OutputLimit;
use weft_shards::upstream::overflow;

use super::fields::{Fields, VALUES_MAX};
use super::internal_keys::{EXCLUSIVE, HOLDS, LOCK_SET, RECORD, SHARED};
use super::{KeyLock, Participant, Script, TxnId, batch, part};

/// Whether the script can run a link of `commands` beside those of other clients. A large reply must not cost them theirs, so the script
/// has to be able to withhold it.
pub(crate) fn can_carry(commands: &[&Routed], proto: Proto) -> bool {
    // Under a tight output limit, a server may close the connection even for replies that the script lets pass.
    let can_withhold = !commands.iter().any(|command| command.writes()) && overflow::limit() != OutputLimit::Tight;
    let is_size_checked = |command: &Routed| {
        if command.spec.is_write() {
            !returns_data(command.spec, &command.request)
        } else {
            !is_unbounded_read(command.spec) || can_withhold && part::is_reply_always_restorable(command)
        }
    };
    commands.iter().all(|command| is_size_checked(command) && part::reply_survives_lua(command, proto))
}

/// The links of one claim, as the script takes them.
pub(crate) struct Links {
    fields: Fields,
    /// How many fields that are.
    pub(crate) values: usize,
    /// For each link: where its fields are, and how many commands it has.
    each: Vec<(Range<usize>, usize)>,
    /// All commands are SETs without options, which join one MSET.
    pub(crate) are_sets: bool,
}

/// One of them.
#[derive(Clone, Copy)]
pub(crate) struct Link<'a> {
    fields: &'a [u8],
    commands: usize,
    is_of_sets: bool,
}

impl Links {
    /// Encodes `links`, each of which is a list of commands that the script [can carry](can_carry).
    pub(crate) fn of<'a>(links: impl Iterator<Item = &'a [&'a Routed]> + Clone, proto: Proto) -> Self {
        let size = links.clone().flatten().map(|command| command.request.bytes().len()).sum();
        let are_sets = links.clone().flatten().all(|command| is_plain_set(command.spec, &command.request));
        let mut all = Self { fields: Fields::with_capacity(size), values: 0, each: Vec::with_capacity(links.size_hint().0), are_sets };
        for commands in links {
            let start = all.bytes();
            if are_sets {
                all.add_sets(commands);
            } else {
                all.add_commands(commands, proto);
            }
            all.each.push((start..all.bytes(), commands.len()));
        }
        all
    }

    fn add_sets(&mut self, sets: &[&Routed]) {
        for Routed { request, .. } in sets {
            self.fields.text(request.arg(1)).text(request.arg(2));
        }
        self.values += 2 * sets.len();
    }

    fn add_commands(&mut self, commands: &[&Routed], proto: Proto) {
        self.fields.number(commands.len() as u64).flag(commands.iter().any(|command| command.writes()));
        self.values += 2;
        for command in commands {
            self.fields.number(command.request.argc() as u64).text(part::kind(command, proto).letter());
            for word in command.request.args_from(0) {
                self.fields.text(word);
            }
            self.values += 2 + command.request.argc();
        }
    }

    pub(crate) fn get(&self, index: usize) -> Link<'_> {
        let (range, commands) = self.each[index].clone();
        Link { fields: &self.fields.bytes()[range], commands, is_of_sets: self.are_sets }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.fields.bytes().len()
    }
}

/// How many fields the links and the locks of one step may have. Lua's stack holds them twice.
pub(crate) const STEP_VALUES_MAX: usize = VALUES_MAX - 100;

/// A call of the script, while it is written. It has a *step* for each participant.
pub(crate) struct Call {
    frame: FrameWriter,
    fields: Fields,
    holder: TxnId,
}

impl Call {
    /// Begins a call of so many `steps`, whose links have about `size` bytes and so many `locks` of the `holder`.
    pub(crate) fn begin(holder: TxnId, steps: usize, size: usize, locks: usize, proto: Proto) -> Self {
        let size = size + NAME_BYTES * (3 * steps + 2 * locks);
        let mut frame = Script::Held.begin(0, 1 + steps, size);
        let mut fields = Fields::with_capacity(size / steps);
        fields.text(holder.name().as_bytes()).text(batch::proto(proto)).write(&mut frame);
        Self { frame, fields, holder }
    }

    /// Adds the step that runs `links`, which need the locks `used`. If all run, it deletes those `released`. If it `is_last`, the hold has
    /// no other lock there.
    pub(crate) fn add_step<'a>(
        &mut self,
        at: &Participant,
        links: impl Iterator<Item = Link<'a>> + Clone,
        used: impl Iterator<Item = &'a KeyLock> + Clone,
        released: impl Iterator<Item = &'a KeyLock> + Clone,
        is_last: bool,
    ) {
        let fields = &mut self.fields;
        let written = used.filter(|lock| lock.is_exclusive());
        let written_count = written.clone().count();
        let absent = written_count.max(1);
        let exclusive = absent + released.clone().filter(|lock| lock.is_exclusive()).count();
        let shared = absent + released.clone().count();
        let sets = shared + links.clone().filter(|link| link.is_of_sets).map(|link| 2 * link.commands).sum::<usize>();
        fields.name(at, LOCK_SET, b"").name(at, HOLDS, b"").flag(is_last);
        for end in [absent, exclusive, shared, sets] {
            fields.number(end as u64);
        }
        for lock in written {
            fields.name(at, SHARED, &lock.key);
        }
        // Only a question for an absent key shows that the slot moves key by key.
        if written_count == 0 {
            fields.name(at, RECORD, self.holder.name().as_bytes());
        }
        for (kind, is_exclusive) in [(EXCLUSIVE, true), (SHARED, false)] {
            for lock in released.clone().filter(|lock| lock.is_exclusive() == is_exclusive) {
                fields.name(at, kind, &lock.key);
            }
        }
        for is_of_sets in [true, false] {
            for link in links.clone().filter(|link| link.is_of_sets == is_of_sets) {
                fields.put(link.fields);
            }
        }
        fields.write(&mut self.frame);
    }

    pub(crate) fn finish(self) -> Pieces {
        self.frame.finish()
    }
}

/// What the script has done in one step.
pub(crate) struct Done {
    /// How many replies are still to be read. `None` if not even the SETs have run.
    unread: Option<usize>,
    pub(crate) has_released: bool,
}

impl Done {
    /// Reads the head of the next step from the `answer`. `None` if it is malformed, or its replies are missing.
    pub(crate) fn read(answer: &mut impl ExactSizeIterator<Item = Bytes>) -> Option<Self> {
        let mut number = || Value::parse(&answer.next()?).ok()?.integer();
        let done = Self { unread: usize::try_from(number()?).ok(), has_released: number()? == 1 };
        (done.unread <= Some(answer.len())).then_some(done)
    }

    /// Reads the replies to the step's next `link`, if that has run. They are still to be [restored](restore).
    pub(crate) fn replies(&mut self, link: Link<'_>, answer: &mut impl Iterator<Item = Bytes>) -> Option<SmallVec<Bytes, 1>> {
        let unread = self.unread.as_mut()?;
        if link.is_of_sets {
            return Some(std::iter::repeat_n(Bytes::from_static(b"+OK\r\n"), link.commands).collect());
        }
        *unread = unread.checked_sub(link.commands)?;
        Some(answer.take(link.commands).collect())
    }

    /// Whether all replies of the step have found their link.
    pub(crate) fn is_read(&self) -> bool {
        self.unread.is_none_or(|unread| unread == 0)
    }
}

/// Undoes what Lua has done to the `reply` to `command`.
pub(crate) fn restore(reply: &mut Bytes, command: &Routed, proto: Proto) {
    *reply = part::kind(command, proto).restore(&command.request, std::mem::take(reply));
}

/// The usual size of a lock's name.
const NAME_BYTES: usize = 40;
