//! The requests of a program as steps, each of which has one place in the order.

use std::time::Duration;

use super::commands::{Command, Keys, Word, split_exec};
use super::limits::Circumstances;
use super::normal::{all_normal, error, normal};
use super::plain::stand_in;
use super::play::{Request, Watch, What};
use super::precedence::Traits;
use super::program::Program;
use crate::support::{Reply, encode};
use crate::swarm::histories::history::Outcome;

/// What the search must explain.
pub(super) struct Case<'a> {
    pub(super) program: &'a Program,
    pub(super) known: &'a Circumstances<'a>,
    pub(super) steps: Vec<Step>,
    /// For each short time to live, the earliest and the latest moment at which it ends.
    pub(super) lives: Vec<(Duration, Duration)>,
}

#[derive(Clone, Default)]
pub(super) struct Step {
    /// The index of its request.
    pub(super) request: usize,
    pub(super) role: Role,
    /// They run without anything in between.
    pub(super) commands: Vec<Command>,
    /// The same as the plain server gets them.
    pub(super) encoded: Vec<u8>,
    pub(super) is_transaction: bool,
    /// The arguments of its EXEC.
    pub(super) conditions: Vec<Vec<u8>>,
    /// The normal form of its reply; `None` allows any.
    pub(super) reply: Option<Reply>,
    /// Its client does not know whether it has happened. It may also happen after `completed`.
    pub(super) is_optional: bool,
    /// With this reply it has changed nothing, whatever the data were.
    pub(super) is_inert: bool,
    pub(super) invoked: Duration,
    pub(super) completed: Duration,
    /// The latest moment at which a shard runs its commands.
    pub(super) applied: Duration,
    /// The steps of the same pipeline that come before it.
    pub(super) after: Vec<usize>,
    /// If it is optional: the earlier optional writes of its pipeline with a common key. It seldom happens without them.
    pub(super) likely_after: Vec<usize>,
    pub(super) keys: Keys,
    pub(super) writes: Keys,
    /// The keys whose watches it need not break.
    pub(super) unnoticed: Keys,
    /// A blocking command has waited for a value of this type at these keys. Meanwhile it takes any other value for none.
    pub(super) awaits: Option<(&'static str, Keys)>,
    /// The streams that a woken XREAD has not read, or the keys that a pop has taken for empty because their shard was unhealthy.
    pub(super) unread: Keys,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Role {
    #[default]
    Plain,
    /// A WATCH for the EXEC with this index.
    Watch(usize),
    /// An EXEC whose watches have held.
    Exec,
    /// An EXEC that answered nil, so one of its watches must be broken.
    Nil,
    /// One shard's part of a flush.
    Flush,
}

impl<'a> Case<'a> {
    pub(super) fn of(program: &'a Program, requests: &[Request], known: &'a Circumstances<'a>) -> Self {
        let mut case = Self { program, known, steps: Vec::new(), lives: Vec::new() };
        for (index, request) in requests.iter().enumerate() {
            let outcome = known.outcome(request);
            let step = Step {
                request: index,
                reply: request.reply.clone().filter(|_| outcome == Outcome::Ok),
                is_optional: outcome == Outcome::Unknown,
                invoked: request.invoked,
                completed: request.completed,
                applied: if outcome == Outcome::Ok { request.completed } else { NEVER },
                unnoticed: known.may_go_unnoticed(request, program, requests),
                ..Step::default()
            };
            match (&request.what, &step.reply) {
                _ if outcome == Outcome::Failed => {}
                (What::One(command), _) => case.add_command(step, command, requests),
                (What::Heard(moment), _) => case.add(Step { invoked: *moment, completed: *moment, ..step }),
                // Its nil may come from a watch or from a condition. The search has no "or", and demands only that it has changed nothing.
                (What::Exec(commands, watches), Some(Reply::Nil | Reply::NilArray))
                    if !watches.is_empty() && split_exec(commands).1.is_some() => {}
                (What::Exec(_, watches), Some(Reply::Nil | Reply::NilArray)) if !watches.is_empty() => {
                    if !known.may_answer_nil(request, watches, program, requests) {
                        case.add_watched(Step { role: Role::Nil, is_inert: true, ..step }, watches);
                    }
                }
                (What::Exec(commands, watches), _) => case.add_transaction(step, commands, watches),
                (What::List { .. }, Some(Reply::Array(names))) => case.add_listing(&step, names),
                (What::Flush, reply) if reply.as_ref().is_none_or(|reply| *reply == Reply::ok()) => case.add_flush(&step),
                (What::Count, Some(Reply::Integer(_))) | (_, None) => {}
                // No plain server gives such a reply.
                (_, Some(_)) => case.add(Step { commands: vec![Command::of("PING")], ..step }),
            }
        }
        case.order_pipelines(requests);
        case.prolong_lives();
        case
    }

    /// A request that has failed has no step. One of unknown outcome may happen late, so no other has to follow it.
    fn order_pipelines(&mut self, requests: &[Request]) {
        let (mut pipeline, mut earlier) = (None, Vec::<(usize, Traits)>::new());
        for index in 0..self.steps.len() {
            let (before, [step, ..]) = self.steps.split_at_mut(index) else { continue };
            let request = &requests[step.request];
            let is_ordered = matches!(step.role, Role::Plain | Role::Exec) && (step.keys != 0 || matches!(request.what, What::Heard(_)));
            let Some(own) = Traits::of(request).filter(|_| is_ordered) else { continue };
            if pipeline.replace((request.client, request.invoked)) != Some((request.client, request.invoked)) {
                earlier.clear();
            }
            let order = self.known.world.order();
            for (place, traits) in &earlier {
                let other = &before[*place];
                if !other.is_optional && traits.precedes(&own, order, self.known) {
                    step.after.push(*place);
                } else if other.is_optional && step.is_optional && !other.is_inert && other.keys & step.keys != 0 {
                    step.likely_after.push(*place);
                }
            }
            earlier.push((index, own));
        }
    }

    fn add_command(&mut self, mut step: Step, command: &Command, requests: &[Request]) {
        if command.keys() == 0 && command.name() != "ECHO" {
            return;
        }
        let own = &requests[step.request];
        step.commands = vec![with_id(command, step.reply.as_ref())];
        step.reply = step.reply.map(|reply| normal(command, reply, self.known.world, self.known.ended));
        let (is_error, is_nil) = (matches!(step.reply, Some(Reply::Error(_))), step.reply == Some(Reply::Nil));
        step.is_inert = is_error && !command.is_script() || is_nil && (command.name().contains("POP") || command.name().contains("LMOVE"));
        let Some(wait) = command.wait().filter(|_| !is_error) else { return self.add(step) };
        let unhealthy = self.known.unhealthy_keys(command, self.program, own.completed);
        if is_nil {
            // The command found nothing at its start, and nothing that it could take at its time-out.
            if !Circumstances::may_have_queued(own, command, requests) && !self.known.may_be_silent(own.completed) && unhealthy == 0 {
                self.add(step.clone());
            }
            step.invoked += Duration::from_millis(wait) - TIMER_STEP;
            if step.invoked > step.completed {
                (step.invoked, step.reply) = (step.completed, Some(Reply::Simple("nil only after the time-out".to_owned())));
            }
        } else if let Some(reply) = step.reply.as_ref().filter(|_| command.name() == "XREAD") {
            let names: Vec<&Reply> = match reply {
                Reply::Map(streams) => streams.iter().map(|(name, _)| name).collect(),
                other => other.items().unwrap_or_default().iter().filter_map(|stream| stream.items()?.first()).collect(),
            };
            let unread = command.key_list().filter(|key| !names.contains(&&Reply::Bulk(self.program.keys[*key].clone())));
            step.unread = unread.fold(0, |keys, key| keys | 1 << key);
        } else if let Some([Reply::Bulk(served), ..]) = step.reply.as_ref().and_then(Reply::items) {
            let skipped = command.key_list().take_while(|key| self.program.keys[*key] != *served);
            let is_elsewhere = |key: &usize| self.known.shard_of(&self.program.keys[*key]) != self.known.shard_of(served);
            step.unread = unhealthy & skipped.filter(is_elsewhere).fold(0, |keys: Keys, key| keys | 1 << key);
        }
        step.awaits = Some(match command.name() {
            "BLMOVE" | "BRPOPLPUSH" => ("list", command.key_list().take(1).fold(0, |_, key| 1 << key)),
            "XREAD" | "XREADGROUP" => ("stream", command.keys()),
            name => (if name.starts_with("BZ") { "zset" } else { "list" }, command.keys()),
        });
        self.add(step);
    }

    fn add_transaction(&mut self, mut step: Step, commands: &[Command], watches: &[Watch]) {
        let (commands, exec) = split_exec(commands);
        if let Some(exec) = exec {
            (step.conditions, step.keys) = (exec.spelt(&self.program.keys, |time| time).split_off(1), exec.keys());
            // Nil and WRONGTYPE both say that a condition is unmet.
            step.is_inert = match &step.reply {
                Some(Reply::Error(text)) => text.contains("of: WRONGTYPE"),
                reply => matches!(reply, Some(Reply::Nil | Reply::NilArray)),
            };
            if step.is_inert {
                return self.add(Step { reply: Some(Reply::Nil), commands: vec![Command::of("PING")], is_transaction: true, ..step });
            }
            // A server discards a transaction with a refused command before it looks at conditions. The plain server must discard it too.
            if matches!(&step.reply, Some(Reply::Error(text)) if text.starts_with("EXECABORT")) {
                step.conditions.clear();
            }
        }
        (step.commands, step.is_transaction) = (commands.to_vec(), true);
        if let Some(Reply::Array(replies)) =
            step.reply.take_if(|reply| matches!(reply, Reply::Array(items) if items.len() == commands.len()))
        {
            // A script that cannot get its keys on copies fails alone only if no other command writes.
            let may_fail_alone = commands.len() == 1 || commands.iter().all(|command| command.writes() == 0);
            let has_run = |(command, reply): &(&Command, Reply)| match reply {
                Reply::Error(text) if text.starts_with("CROSSSLOT a script") => !(may_fail_alone && command.hides_keys()),
                Reply::Error(text) => !self.known.has_failed_alone(command, text),
                _ => true,
            };
            let with_ids = commands.iter().zip(replies).filter(has_run).map(|(command, reply)| (with_id(command, Some(&reply)), reply));
            let replies;
            (step.commands, replies) = with_ids.unzip();
            step.reply = Some(all_normal(&step.commands, replies, self.known.world, self.known.ended));
        }
        if let Some(Reply::Error(text)) = &step.reply {
            // It is refused whatever its watches say.
            return self.add(Step { reply: Some(error(text.clone(), self.known.world)), ..step });
        }
        if watches.is_empty() { self.add(step) } else { self.add_watched(Step { role: Role::Exec, ..step }, watches) }
    }

    /// A watch that must break is best begun as early as possible, and one that must hold as late as possible. So each has one moment.
    fn add_watched(&mut self, step: Step, watches: &[Watch]) {
        let exec = self.steps.len() + watches.len();
        for watch in watches {
            let moment = if step.role == Role::Nil { watch.invoked } else { watch.completed };
            let (role, request) = (Role::Watch(exec), step.request);
            self.steps.push(Step { request, role, keys: watch.keys, invoked: moment, completed: moment, ..Step::default() });
        }
        self.add(step);
    }

    /// A listing sees each key at some moment of its own.
    fn add_listing(&mut self, step: &Step, names: &[Reply]) {
        for (key, name) in self.program.keys.iter().enumerate() {
            let is_listed = names.iter().any(|listed| matches!(listed, Reply::Bulk(listed) if listed == name));
            let (commands, reply) = (vec![Command::of(&format!("EXISTS _{key}"))], Some(i64::from(is_listed).into()));
            self.add(Step { commands, reply, ..step.clone() });
        }
    }

    /// A flush reaches each shard at a moment of its own.
    fn add_flush(&mut self, step: &Step) {
        let mut keys: Vec<(usize, usize)> = self.program.keys.iter().map(|key| self.known.shard_of(key)).zip(0..).collect();
        keys.sort_unstable();
        for shard in keys.chunk_by(|one, other| one.0 == other.0) {
            let words = ["DEL".into()].into_iter().chain(shard.iter().map(|(_, key)| Word::Key(*key))).collect();
            self.add(Step { role: Role::Flush, commands: vec![Command { words, inner: Vec::new() }], reply: None, ..step.clone() });
        }
    }

    fn add(&mut self, mut step: Step) {
        for command in &step.commands {
            let life = |time: u64| {
                let time = Duration::from_millis(time);
                self.lives.push(((step.invoked + time).saturating_sub(TIMER_STEP), step.applied + time + TIMER_STEP));
                stand_in(self.lives.len() - 1)
            };
            step.encoded.extend(encode(&command.spelt(&self.program.keys, life)[..]));
            (step.keys, step.writes) = (step.keys | command.keys(), step.writes | command.writes());
        }
        step.is_inert |= step.writes == 0;
        self.steps.push(step);
    }

    /// An EXEC may bring a watched or checked key back for its commands, which then lives 3 ms longer than they take.
    fn prolong_lives(&mut self) {
        let mut execs: Vec<&Step> = self.steps.iter().filter(|step| step.role == Role::Exec || !step.conditions.is_empty()).collect();
        execs.sort_by_key(|exec| exec.invoked);
        for (_, latest) in &mut self.lives {
            for exec in &execs {
                if exec.invoked <= *latest {
                    *latest = (exec.applied + 3 * TIMER_STEP).max(*latest);
                }
            }
        }
    }
}

/// `command` with the id that the server chose in place of an asterisk. A plain server accepts that id if it fits.
fn with_id(command: &Command, reply: Option<&Reply>) -> Command {
    let mut command = command.clone();
    if let ("XADD", "*", Some(Reply::Bulk(id))) = (command.name(), command.word(2), reply) {
        command.words[2] = Word::Text(id.clone());
    }
    command
}

/// The resolution of the servers' clocks and time-outs.
const TIMER_STEP: Duration = Duration::from_millis(2);
/// Later than anything in a round.
pub(super) const NEVER: Duration = Duration::from_secs(1 << 30);
