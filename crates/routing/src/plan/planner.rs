//! Hot path: makes the plan of a request. A command at one participant is planned inline, and allocates nothing.

use weft_redis::command::{self, Access, CommandSpec, Handling, KeyError, KeyRef, Keys, MultiKeyClass, Scope, Sort, SplitKind};
use weft_redis::resp::{Proto, ReplyWriter, Request, error_reply, is_option};
use weft_settings::config::{MultiKey, MultiKeys};

use super::{Parts, Pending, Placed, Plan, Way};
use crate::route::{self, Located, Place, RouteError, Routed};
use crate::slot_map::{Mode, SlotMap};

/// Everything that a plan depends on, apart from the request.
#[derive(Clone, Copy)]
pub struct Planner<'a> {
    /// Where the keys are.
    pub map: &'a SlotMap,
    /// What the configuration allows across shards.
    pub multi_key: &'a MultiKeys,
    /// How many databases the shards have.
    pub databases: u16,
    /// The client's database.
    pub db: u32,
    /// The client is inside MULTI.
    pub is_queued: bool,
    /// weft presents itself to this client as a cluster.
    pub is_cluster_client: bool,
}

/// A request that weft will not run.
#[derive(Debug)]
pub struct Refusal {
    /// The request.
    pub pending: Pending,
    /// The error for the client.
    pub text: String,
    /// Its keys are known to be at several participants.
    pub crosses_shards: bool,
}

impl Planner<'_> {
    /// Decides how `pending` runs.
    ///
    /// # Errors
    /// weft or its configuration does not allow the request, or no shard has one of its keys.
    #[inline(always)]
    pub fn plan(self, pending: Pending) -> Result<Plan, Box<Refusal>> {
        let runs_at_its_keys = match pending.spec.handling {
            // Inside a transaction no command waits.
            Handling::Keyed => self.is_queued || !command::may_wait(pending.spec, &pending.request),
            Handling::Blocking => self.is_queued,
            Handling::Cursor | Handling::Split(_) | Handling::Move | Handling::Script | Handling::Learnt(Scope::Keys) => true,
            _ => false,
        };
        if runs_at_its_keys { self.by_keys(pending) } else { self.by_command(pending) }
    }

    /// Plans a request whose way does not depend on where its keys are.
    #[cold]
    fn by_command(self, pending: Pending) -> Result<Plan, Box<Refusal>> {
        let spec = pending.spec;
        match spec.handling {
            Handling::Keyed | Handling::Blocking => Ok(Plan::Blocking(pending)),
            Handling::Cursor | Handling::Split(_) | Handling::Move | Handling::Script | Handling::Learnt(Scope::Keys) => {
                unreachable!("its keys decide")
            }
            Handling::Transaction if spec.name == "watch" => self.watch(pending),
            Handling::Transaction if spec.name == "exec" => Ok(Plan::Exec(pending)),
            Handling::PubSub if spec.name == "publish" && pending.request.arg(1).starts_with(route::MARKER_PREFIX.as_bytes()) => {
                Err(Refusal::new(pending, error_reply::MARKER_CHANNEL.to_owned()))
            }
            Handling::Transaction | Handling::Local | Handling::PubSub => Ok(Plan::Proxy(pending)),
            Handling::AnyShard => Ok(Plan::AnyShard(pending)),
            Handling::Everywhere | Handling::Keyspace(_) | Handling::Learnt(Scope::Index | Scope::Shard) => Ok(Plan::AllShards(pending)),
            Handling::Disabled(_) if self.is_cluster_client && is_cluster_command(spec.name) => Ok(Plan::Proxy(pending)),
            Handling::Disabled(text) => Err(Refusal::new(pending, text.to_owned())),
            Handling::Later(_) => Err(Refusal::new(pending, error_reply::not_supported(spec.name))),
            Handling::Refused(reason) => Err(Refusal::new(pending, error_reply::refused(spec.name, reason))),
        }
    }

    /// The part of [`plan`](Self::plan) for a request that runs now, where its keys are.
    ///
    /// # Errors
    /// As for `plan`.
    #[inline(always)]
    pub fn by_keys(self, pending: Pending) -> Result<Plan, Box<Refusal>> {
        match route::locate(self.map, self.db, pending.spec, &pending.request) {
            Ok(Located::One(place, keys)) => Ok(Plan::OneShard(Routed::new(pending.spec, pending.request, place, keys))),
            Ok(Located::Several(keys)) => self.across_shards(self.placed(pending, keys)),
            Err(error) => self.irregular(pending, error),
        }
    }

    /// Plans a command whose keys are at several participants.
    #[cold]
    fn across_shards(self, command: Placed) -> Result<Plan, Box<Refusal>> {
        let spec = command.spec;
        // Inside a transaction, MSETNX must see what the earlier commands have written.
        if let Some(kind) = spec.split(&command.request).filter(|kind| !self.is_queued || *kind != SplitKind::PairsIfAbsent) {
            return self.in_parts(kind, command);
        }
        let is_stream_read = !self.is_queued && matches!(spec.name, "xread" | "xreadgroup");
        if is_stream_read && !has_id_for_each_stream(&command) {
            return Err(Refusal::across_shards(command, error_reply::SYNTAX.to_owned()));
        }
        if let Err(text) = self.check_allowed(spec) {
            return Err(Refusal::across_shards(command, text));
        }
        if is_stream_read {
            return Ok(Plan::Streams(self.way_of_streams(&command), command));
        }
        if spec.handling == Handling::Move && !self.is_queued {
            return Ok(Plan::Move(command));
        }
        Ok(Plan::Copies(command))
    }

    fn in_parts(self, kind: SplitKind, command: Placed) -> Result<Plan, Box<Refusal>> {
        let spec = command.spec;
        let (words_per_key, shared_words) = kind.words();
        if command.request.argc() != 1 + usize::from(kind.has_key_count()) + words_per_key * command.keys.len() + shared_words {
            return self.wrong_arguments(Refusal::across_shards(command, error_reply::wrong_arity(spec.name)));
        }
        // A transaction is atomic whatever the configuration says about single commands.
        let setting = if self.is_queued { MultiKey::Atomic } else { self.setting(spec) };
        let way = match setting {
            MultiKey::Reject => return Err(Refusal::across_shards(command, error_reply::CROSSSLOT.to_owned())),
            MultiKey::Split if kind != SplitKind::PairsIfAbsent => Way::Split,
            MultiKey::Split | MultiKey::Atomic => Way::atomic(true, spec.is_write()),
        };
        Ok(Plan::Parts(way, Box::new(Parts::new(kind, command))))
    }

    fn way_of_streams(self, command: &Placed) -> Way {
        if !command::reads_each_stream_alone(&command.request) {
            // An option that weft does not know may concern all streams together.
            Way::Copies
        } else if self.setting(command.spec) == MultiKey::Split {
            Way::Split
        } else if command.writes() {
            Way::LockFirst
        } else {
            Way::Snapshot
        }
    }

    /// Plans a request that has more keys than its arguments name, or that cannot be routed.
    #[cold]
    fn irregular(self, pending: Pending, error: RouteError) -> Result<Plan, Box<Refusal>> {
        match error {
            RouteError::Keys(KeyError::OtherDatabase) => match self.keys_in_two_databases(&pending) {
                Ok(keys) => Ok(Plan::Copies(self.placed(pending, keys))),
                Err(text) => self.wrong_arguments(Refusal::new(pending, text)),
            },
            RouteError::Keys(KeyError::Pattern | KeyError::Get) => self.sort(pending),
            RouteError::Keys(_) if !self.is_queued => Ok(Plan::Malformed(pending)),
            RouteError::Keys(_) => match route::anywhere(self.map, pending.spec, pending.request.clone()) {
                Some(routed) => Ok(Plan::OneShard(routed)),
                None => Err(Refusal::unroutable(pending, RouteError::Unowned)),
            },
            RouteError::Unowned | RouteError::Internal => Err(Refusal::unroutable(pending, error)),
        }
    }

    fn watch(self, pending: Pending) -> Result<Plan, Box<Refusal>> {
        match route::locate(self.map, self.db, pending.spec, &pending.request) {
            Ok(located) => Ok(Plan::Watch(self.placed(pending, located.into_keys()))),
            Err(error) => Err(Refusal::unroutable(pending, error)),
        }
    }

    fn sort(self, pending: Pending) -> Result<Plan, Box<Refusal>> {
        let keys = self.place_keys(&pending, named_keys(&pending).into_iter().map(|key| (key, self.db)));
        match (keys, Sort::parse(pending.spec, &pending.request)) {
            (Ok(keys), Ok(sort)) => {
                let command = self.placed(pending, keys);
                Ok(Plan::Sort(self.way_of_sort(&sort, &command), command))
            }
            (_, Err(text)) if self.is_queued => Ok(Plan::error(text)),
            (Err(text), _) => Err(Refusal::new(pending, text)),
            (_, Err(text)) => Err(Refusal::new(pending, text.to_owned())),
        }
    }

    fn way_of_sort(self, sort: &Sort, command: &Placed) -> Way {
        if self.is_queued {
            Way::Copies
        } else if self.is_sort_at_one_shard(sort, command) {
            Way::OneShard
        } else if sort.destination().is_some() {
            Way::LockFirst
        } else {
            Way::Snapshot
        }
    }

    /// Whether one static shard has every key that the patterns of `sort` can name.
    fn is_sort_at_one_shard(self, sort: &Sort, command: &Placed) -> bool {
        let Some((_, place)) = command.keys.first().filter(|_| self.map.mode() == Mode::Static) else { return false };
        if self.map.ids().count() == 1 {
            return true;
        }
        let is_there = |slot| self.map.owner(slot) == Some(place.shard);
        // With affinity rules, a pattern's keys may belong to groups that the pattern does not show.
        self.map.is_by_slots() && !command.crosses_shards() && sort.patterns().all(|pattern| pattern.slot().is_some_and(is_there))
    }

    /// The source and the destination of a MOVE, or of a COPY to another database.
    fn keys_in_two_databases(self, pending: &Pending) -> Result<Vec<(KeyRef, Place)>, String> {
        let is_move = pending.spec.name == "move";
        let other = if is_move { database_index(pending.request.arg(2), self.databases)? } else { self.copy_target(&pending.request)? };
        if is_move && other == self.db {
            return Err(error_reply::SAME_OBJECT.to_owned());
        }
        let keys = named_keys(pending);
        let source = keys.first().map(|key| (*key, self.db));
        let destination = keys.last().map(|key| (KeyRef { access: Access::Write, ..*key }, other));
        self.place_keys(pending, source.into_iter().chain(destination))
    }

    /// The last database that a COPY names. Errors come in the order in which a server finds them.
    fn copy_target(self, request: &Request) -> Result<u32, &'static str> {
        let mut target = 0;
        let mut words = request.args_from(3);
        while let Some(word) = words.next() {
            if is_option(word, "DB") {
                target = database_index(words.next().ok_or(error_reply::SYNTAX)?, self.databases)?;
            } else if !is_option(word, "REPLACE") {
                return Err(error_reply::SYNTAX);
            }
        }
        Ok(target)
    }

    /// Finds the place of each key in its database, and checks that the command may use several participants.
    fn place_keys(self, pending: &Pending, keys: impl Iterator<Item = (KeyRef, u32)>) -> Result<Vec<(KeyRef, Place)>, String> {
        let mut placed = Vec::new();
        for (key, db) in keys {
            let place = route::place_of(self.map, db, &pending.request, &key).map_err(|error| error.text(pending.spec))?;
            placed.push((key, place));
        }
        self.check_allowed(pending.spec)?;
        Ok(placed)
    }

    fn check_allowed(self, spec: &CommandSpec) -> Result<(), String> {
        if spec.needs_one_shard() {
            return Err(error_reply::learnt_over_shards(spec.name));
        }
        if self.setting(spec) == MultiKey::Reject {
            return Err(error_reply::CROSSSLOT.to_owned());
        }
        Ok(())
    }

    fn setting(self, spec: &CommandSpec) -> MultiKey {
        match spec.multi_key_class() {
            MultiKeyClass::Reads => self.multi_key.reads,
            MultiKeyClass::Writes => self.multi_key.writes,
            MultiKeyClass::Deletes => self.multi_key.deletes,
            MultiKeyClass::Computed => self.multi_key.computed,
            MultiKeyClass::Scripts => self.multi_key.scripts,
        }
    }

    /// A server notices wrong arguments only when it runs a command. So inside a transaction the error is one of the replies to EXEC.
    fn wrong_arguments(self, refusal: Box<Refusal>) -> Result<Plan, Box<Refusal>> {
        if self.is_queued { Ok(Plan::error(&refusal.text)) } else { Err(refusal) }
    }

    fn placed(self, pending: Pending, keys: Vec<(KeyRef, Place)>) -> Placed {
        Placed { spec: pending.spec, request: pending.request, db: self.db, keys }
    }
}

impl Plan {
    /// The plan of a queued command whose reply is the error `text`.
    pub fn error(text: &str) -> Self {
        let mut reply = Vec::new();
        ReplyWriter::new(&mut reply, Proto::Resp2).error(text);
        Self::Reply(reply.into())
    }
}

impl Refusal {
    fn new(pending: Pending, text: String) -> Box<Self> {
        Box::new(Self { pending, text, crosses_shards: false })
    }

    fn across_shards(command: Placed, text: String) -> Box<Self> {
        Box::new(Self { pending: command.into(), text, crosses_shards: true })
    }

    fn unroutable(pending: Pending, error: RouteError) -> Box<Self> {
        let text = error.text(pending.spec);
        Self::new(pending, text)
    }
}

/// Whether only the nodes of a cluster answer the command `name`.
pub fn is_cluster_command(name: &str) -> bool {
    name.starts_with("cluster") || matches!(name, "asking" | "readonly" | "readwrite")
}

/// Parses the index of one of `count` databases.
///
/// # Errors
/// The text with which a server refuses `word`.
pub fn database_index(word: &[u8], count: u16) -> Result<u32, &'static str> {
    let index = weft_redis::resp::parse_integer(word).ok_or(error_reply::NOT_AN_INTEGER)?;
    let index = i32::try_from(index).map_err(|_| error_reply::NOT_A_32_BIT_INTEGER)?;
    u32::try_from(index).ok().filter(|index| *index < count.into()).ok_or(error_reply::DB_INDEX)
}

/// The keys among the arguments of a command that also uses others.
fn named_keys(pending: &Pending) -> Keys {
    let mut keys = Keys::new();
    // The error only says that there are other keys.
    let _ = command::keys(pending.spec, &pending.request, &mut keys);
    keys
}

fn has_id_for_each_stream(command: &Placed) -> bool {
    command.keys.first().is_some_and(|(first, _)| command.request.argc() == first.index as usize + 2 * command.keys.len())
}
