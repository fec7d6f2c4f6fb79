//! Where `docs/reference/differences.md` and the pages that it links let weft differ from one server. The search allows nothing else.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_redis::slot::Slot;

use super::commands::{Command, Keys, Word, each};
use super::play::{Request, Watch, What};
use super::program::Program;
use crate::support::Reply;
use crate::swarm::histories::history::Outcome;
use crate::swarm::stage::{HeldWire, Restart};
use crate::swarm::told;
use crate::swarm::world::Event::{Failover, FullMemory, Migration, Regroup, Reshard};
use crate::swarm::world::Feature::{Cluster, Eviction, Mixed, TinyLimits, TinyTimeouts, With};
use crate::swarm::world::World;

/// What the checks must know about a round.
pub(super) struct Circumstances<'a> {
    /// When the round has ended. To judge it can take many minutes.
    pub(super) ended: std::time::SystemTime,
    pub(super) world: &'a World,
    /// The names of the commands that some shard lacks or forbids.
    pub(super) refusable: &'a BTreeSet<String>,
    /// For each weft, whether its `watches_lost` has grown.
    pub(super) has_lost_watches: Vec<bool>,
    pub(super) moved: Vec<Slot>,
    pub(super) holds: Vec<HeldWire>,
    pub(super) restarts: Vec<Restart>,
}

impl Circumstances<'_> {
    /// "Errors", and "Commands that a shard rejects". [`Outcome::Ok`] means that a plain server must give the same reply.
    pub(super) fn outcome(&self, request: &Request) -> Outcome {
        let text = match &request.reply {
            None => return Outcome::Unknown,
            Some(Reply::Error(text)) => text,
            Some(_) => return Outcome::Ok,
        };
        let is_denial = ["NOPERM", "EXECABORT", "ERR unknown command"].iter().any(|start| text.starts_with(start));
        let is_refused = told::is_refusal(text, self.world)
            || is_denial && request.commands().iter().any(|command| self.refusable.contains(command.name()))
            || matches!(&request.what, What::One(command) if self.has_failed_alone(command, text));
        match told::outcome(text) {
            // It may have reached some shards.
            Some(_) if matches!(request.what, What::Flush) => Outcome::Unknown,
            Some(outcome) => outcome,
            None if is_refused => Outcome::Failed,
            None => Outcome::Ok,
        }
    }

    /// Whether the error `text` of a script says that it has done nothing, for a reason that the plain server lacks.
    pub(super) fn has_failed_alone(&self, command: &Command, text: &str) -> bool {
        match told::code(text) {
            // A server refuses the first write of a script when it is full.
            "OOM" => command.is_script() && self.world.has(With(FullMemory)),
            // SCRIPT LOAD has failed, or the server has lost the script since.
            "NOSCRIPT" => command.name().starts_with("EVALSHA") && !self.world.is_calm(),
            // The script needs more keys than `undeclared_keys_max` allows, and weft has undone it: `docs/reference/scripts.md`.
            "CROSSSLOT" => self.world.has(TinyLimits) && command.hidden_keys() > 1,
            // The stream or its group was deleted while the client waited.
            "UNBLOCKED" | "NOGROUP" => command.wait().is_some() && text.contains("no longer exists"),
            _ => false,
        }
    }

    /// Whether a shard may count as unhealthy at `time`, because its wire has held bytes back for so long.
    pub(super) fn may_be_silent(&self, time: Duration) -> bool {
        self.silent_shards(time).next().is_some()
    }

    fn silent_shards(&self, time: Duration) -> impl Iterator<Item = usize> {
        let long_holds = self.holds.iter().filter(|(_, hold)| hold.end - hold.start >= SILENCE);
        long_holds.filter(move |(_, hold)| hold.start + SILENCE <= time && time <= hold.end + RECOVERY).map(|(shard, _)| *shard)
    }

    /// "Blocking commands": those keys of `command` that weft may skip at `time`, because their own shard is silent or restarts.
    pub(super) fn unhealthy_keys(&self, command: &Command, program: &Program, time: Duration) -> Keys {
        let is_unhealthy = |key: &[u8]| {
            let slot = Slot::of(key).index() as u16;
            let mut restarts = self.restarts.iter().filter(|restart| restart.period.start <= time && time <= restart.period.end + RECOVERY);
            restarts.any(|restart| restart.slots.iter().any(|range| range.contains(&slot)))
                || self.silent_shards(time).any(|shard| shard == super::program::shard_of(key, self.world))
        };
        command.key_list().filter(|key| is_unhealthy(&program.keys[*key])).fold(0, |keys, key| keys | 1 << key)
    }

    /// "Blocking commands": whether `request` may have stood behind another client from its start.
    pub(super) fn may_have_queued(request: &Request, command: &Command, all: &[Request]) -> bool {
        let is_ahead = |other: &Request| {
            let waits = matches!(&other.what, What::One(own) if own.wait().is_some() && own.keys() & command.keys() != 0);
            waits && other.weft_index == request.weft_index && other.invoked <= request.completed && request.invoked <= other.completed
        };
        all.iter().any(|other| !std::ptr::eq(other, request) && is_ahead(other))
    }

    /// Whether only its lost reply could tell what `request` has done: the id of XADD, or that a script has failed alone.
    pub(super) fn needs_its_reply(&self, request: &Request) -> bool {
        let may_fail_alone = |command: &Command| command.is_script() && (self.world.has(With(FullMemory)) || command.hides_keys());
        let needs = |command: &Command| command.word(2) == "*" || matches!(request.what, What::Exec(..)) && may_fail_alone(command);
        [Outcome::Unknown, Outcome::Committed].contains(&self.outcome(request)) && request.commands().iter().any(needs)
    }

    /// "WATCH": whether `exec` may answer nil although a plain server would not. `all` are the requests of its program.
    pub(super) fn may_answer_nil(&self, exec: &Request, watches: &[Watch], program: &Program, all: &[Request]) -> bool {
        let watched = watches.iter().fold(0, |keys, watch| keys | watch.keys);
        // A watch can be lost with its connection, its server or its slot, and at the switch of a migration.
        // The counter of a weft that has ended is gone.
        let has_reason = self.world.breaks_connections()
            || self.world.has(With(Migration))
            || each(watched).any(|key| self.moved.contains(&Slot::of(&program.keys[key])));
        if has_reason && (self.has_lost_watches[exec.weft_index] || self.world.ends_wefts()) {
            return true;
        }
        let excuses = |other: &Request| {
            let outcome = self.outcome(other);
            let is_until =
                |time| other.invoked <= exec.completed && (time <= other.completed || ![Outcome::Ok, Outcome::Failed].contains(&outcome));
            let has_run = outcome != Outcome::Failed && !matches!(other.reply, Some(Reply::Nil | Reply::NilArray));
            let is_watched = |command: &Command| watches.iter().any(|watch| command.writes() & watch.keys != 0 && is_until(watch.invoked));
            let (commands, is_copied) = (other.commands(), self.may_run_on_copies(other, program));
            // weft undoes a script only for a key that it has not declared.
            let is_undone = commands.iter().any(|command| command.hides_keys() && is_watched(command));
            let changes_group = commands.iter().flat_map(Command::all).any(|one| GROUP_WRITES.contains(&one.name()) && is_watched(one));
            let own = if let What::Exec(_, own) = &other.what { own.iter().fold(0, |keys, watch| keys | watch.keys) } else { 0 };
            let has_record = is_copied || self.may_span(commands.iter().fold(own, |keys, command| keys | command.keys()), program);
            let commits_meanwhile = has_record && is_until(exec.invoked) && commands.iter().any(|command| command.writes() & watched != 0);
            is_undone || has_run && (commits_meanwhile || is_copied && changes_group)
        };
        all.iter().any(|other| !std::ptr::eq(other, exec) && excuses(other))
    }

    /// "EXEC can succeed where Redis returns nil": the keys whose watches `request` may break or not.
    pub(super) fn may_go_unnoticed(&self, request: &Request, program: &Program, all: &[Request]) -> Keys {
        let is_silent = |command: &&Command| match command.name() {
            "ZADD" => !command.words.contains(&Word::from("CH")),
            name => ["GEOADD", "BITFIELD", "LTRIM"].contains(&name),
        };
        let has_counted_copy = |other: &Request| {
            let counts = other.commands().iter().flat_map(Command::all).any(|command| command.name() == "PFCOUNT");
            counts && self.may_run_on_copies(other, program)
        };
        let is_doubtful = |command: &&Command| match command.name() {
            "PFCOUNT" => all.iter().any(has_counted_copy),
            _ => is_silent(command) && self.may_run_on_copies(request, program),
        };
        request.commands().iter().flat_map(Command::all).filter(is_doubtful).fold(0, |keys, command| keys | command.keys())
    }

    /// Whether `request` has a command across shards or a script. A script may begin on copies because an earlier call has needed them.
    fn may_run_on_copies(&self, request: &Request, program: &Program) -> bool {
        let has_pattern = |command: &Command| command.words.iter().any(|word| matches!(word, Word::Pattern(_)));
        request.commands().iter().any(|command| command.is_script() || has_pattern(command) || self.may_span(command.keys(), program))
    }

    /// Whether `keys` may be at several participants.
    fn may_span(&self, keys: Keys, program: &Program) -> bool {
        BTreeSet::from_iter(each(keys).map(|key| self.participant_of(&program.keys[key]))).len() > 1
    }

    /// Versions differ in whether a write without effect breaks a watch.
    pub(super) fn has_one_version(&self) -> bool {
        !self.world.has(Mixed)
    }

    /// "Watched keys that expire": whether EXEC may succeed although its commands miss such a key.
    pub(super) fn may_miss_expiry(&self) -> bool {
        self.world.has_any(&[TinyTimeouts, TinyLimits]) || self.evicts()
    }

    /// "What can lose data": a full server evicts keys that have a time to live.
    pub(super) fn evicts(&self) -> bool {
        self.world.has(Eviction) && self.world.has(With(FullMemory))
    }

    /// "Pipelines", and section 7 of `docs/protocol.md`: a pipeline keeps its order among keys with the same number here.
    pub(super) fn participant_of(&self, key: &[u8]) -> usize {
        if self.world.has(Cluster) { Slot::of(key).index() } else { self.shard_of(key) }
    }

    /// "Publish and subscribe": messages have one order while slot 0 keeps its server.
    pub(super) fn keeps_messages_in_order(&self) -> bool {
        !self.moved.iter().any(|slot| slot.index() == 0) && !self.world.has_any(&[With(Failover), With(Reshard), With(Migration)])
    }

    /// Keys with the same number here are on one shard throughout the world.
    pub(super) fn shard_of(&self, key: &[u8]) -> usize {
        if self.world.has(With(Regroup)) {
            // A rule parts keys that share a slot only by chance.
            return weft_redis::slot::hash_tag(key)
                .iter()
                .fold(0, |hash: usize, byte| hash.wrapping_mul(257).wrapping_add(usize::from(*byte)));
        }
        if self.world.moves_keys() { Slot::of(key).index() } else { super::program::shard_of(key, self.world) }
    }
}

/// A shard counts as unhealthy after it has been silent for so long, and still does for two ticks after its next reply.
const SILENCE: Duration = Duration::from_secs(1);
const RECOVERY: Duration = Duration::from_millis(200);

/// These write a stream, and break no watch on a single server.
const GROUP_WRITES: [&str; 6] = ["XREADGROUP", "XACK", "XCLAIM", "XAUTOCLAIM", "XGROUP", "XSETID"];
