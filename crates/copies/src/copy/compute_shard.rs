//! The one MULTI in which a server computes on copies: how to build it, and how to read its replies.
//!
//! ```text
//! MULTI
//! RESTORE __weft:c:<run>:<key> …   for each key that exists, in its database; or the commands that build its copy
//! the commands                     with these names in place of the keys'
//! DUMP, PEXPIRETIME                of each copy that they may have written
//! UNLINK                           of all copies
//! TIME                             if an expiry matters
//! EXEC
//! ```
//!
//! Commands that never look into a value, such as RENAME, get a short placeholder for a heavy one.
//!
//! A SELECT stands wherever the database changes, and at the end, since the connection is shared. A server that refuses one of the commands
//! while it queues them runs none, so the connection's database stays as it was. The same is true for HELLO, which may be among the
//! commands.
//!
//! A server whose memory is full queues none of this, although it may accept the commands themselves. Then everything is sent [without
//! MULTI](Script::apart), on a connection of its own. The copies of each run have unique names. If weft dies in between, the sweeper
//! deletes them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use bytes::Bytes;
use memchr::memmem;
use weft_redis::command::{Flags, Handling, KeyRef, Touch, ValueType, may_wait, with_least_wait, without_keys};
use weft_redis::dump;
use weft_redis::resp::{EXEC, MULTI, Proto, ReplyWriter, Request, ServerError, Value, elements, is_error, parse_number};
use weft_routing::route::Place;
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::{Options, Setting, Token};
use weft_shards::upstream::{give_way, reply_room};
use weft_txn::ExecError;
use weft_txn::protocol::{Participant, denial};

use super::image::{Content, HEAVY_BYTES, Image, Item, Words, digits, integer, texts};
use super::trial::{self, forced};
use crate::command::CrossShardCommand;
use crate::notes::{Guess, Notes};
use crate::partial_copy::hint::{Hint, Hints};
use crate::replay::derived;
use crate::round::Job;
use crate::sandboxed::{self, Limits, Terms};
use crate::sent::{Recipient, SentScripts};
use crate::worked::Worked;

/// What a run gets beside the copies.
#[derive(Clone, Copy)]
pub(crate) struct Given<'a> {
    pub hints: &'a Hints,
    /// The scripts before this index begin with real data. They are metered only from their own first guess on.
    pub sure: usize,
    /// The other scripts are metered even if their texts bound their steps.
    pub meters_straight_lines: bool,
    /// How many [steps](weft_scripts::sandbox::meter) a script may take, if it is metered.
    pub steps_max: usize,
    /// Scripts note what they need of their declared keys.
    pub notes_use: bool,
    /// The scripts are a [group](crate::group), and share a budget.
    pub is_group: bool,
    /// The run may be [replayed](crate::replay), which needs its times.
    pub is_timed: bool,
    /// See [`Item::clock_ahead_ms`], for the compute shard.
    pub clock_ahead_ms: i64,
    /// If the run is to note all that a replay needs, how many bytes of that each script may have.
    pub noted_bytes_max: Option<usize>,
    pub limits: Limits,
    /// Scripts among these go by their digests, unless the compute shard `needs_texts`.
    pub sent: &'a SentScripts,
    pub needs_texts: bool,
}

/// Where to compute, and where next after each failure. The latest server comes first, since it has most commands and reads most DUMPs. Then
/// comes the earliest clock, on which no time has passed that is still to come for its key. Then comes the shard that would hold the fewest
/// heavy values twice, and then the participant with most of the bytes.
pub(crate) fn places(items: &[Item]) -> Vec<Place> {
    let mut copied: BTreeMap<ShardId, usize> = BTreeMap::new();
    items.iter().for_each(|item| *copied.entry(item.place.shard).or_default() += item.copy.as_ref().map_or(0, Image::memory));
    let earliest_ms = items.iter().map(|item| item.clock_ahead_ms).min().unwrap_or(0);
    let weigh = |alike: &[Item]| {
        let place = alike[0].place;
        let version = alike.iter().map(|item| item.version).max();
        let heavy_values = copied[&place.shard] / HEAVY_BYTES;
        let bytes: usize = alike.iter().map(Item::bytes).sum();
        (place, (version, alike[0].clock_lag_ms(earliest_ms), Reverse(heavy_values), bytes))
    };
    let mut places = Vec::from_iter(items.chunk_by(|one, next| one.place == next.place).map(weigh));
    places.sort_by_key(|(_, weight)| Reverse(*weight));
    places.into_iter().map(|(place, _)| place).collect()
}

/// The requests, and the role of each reply.
pub(crate) struct Script<'a> {
    participant: &'a Participant,
    place: Place,
    commands: &'a [CrossShardCommand],
    items: &'a [Item],
    given: Given<'a>,
    /// The memory that the copies take at the compute shard.
    pub memory: usize,
    /// The values that the compute shard does not get, by their placeholders.
    withheld: BTreeMap<Bytes, &'a Content>,
    requests: Vec<Bytes>,
    roles: Vec<Role>,
    db: u32,
    token: Token,
    /// The prefix of the copies' names.
    copies: Bytes,
}

/// The role of a reply inside EXEC's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Must not be an error.
    Scaffold,
    /// A command that makes the copy of an item.
    Copy(usize),
    /// How many copies were deleted. It must be at least this number, because the commands only read these.
    Deleted(usize),
    /// The look before the command with this index.
    Look(usize),
    /// The reply to the command with this index.
    Command(usize),
    /// The notes of the script before it.
    Notes,
    /// The DUMP of an item before the commands, or after them; its expiry time follows.
    Before(usize),
    After(usize),
    /// The DUMP from which the command with this index can be repeated; its expiry time follows.
    Derived(usize),
    Expiry,
    /// The compute shard's clock, at the start and at the end.
    Start,
    Time,
}

impl<'a> Script<'a> {
    /// The commands of `job` on copies of `items`, at `participant`, which is at `place`.
    pub(crate) async fn new(participant: &'a Participant, place: Place, job: Job<'a>, items: &'a [Item], given: Given<'a>) -> Self {
        let (Job { commands, proto, .. }, db, requests, token) = (job, place.db, vec![MULTI.clone()], Token::random());
        let copies = Setting::new(token, 0, 0, participant).copies();
        let has_partial_copies = items.iter().any(|item| item.partial_copy.is_some());
        let mut script = Self {
            memory: 0,
            withheld: BTreeMap::new(),
            participant,
            place,
            commands,
            items,
            given,
            requests,
            roles: Vec::new(),
            db,
            token,
            copies,
        };
        if given.is_timed {
            script.push(Role::Start, Request::new(&["TIME"]));
        }
        let is_blind = commands.iter().all(|command| Touch::of(command.spec.name.as_bytes()).kind == ValueType::Any);
        // The fields of a withheld value would keep their times.
        let is_blind = is_blind && items.iter().all(|item| item.clock_lag_ms(given.clock_ahead_ms) == 0);
        for (index, item) in items.iter().enumerate() {
            give_way().await;
            let lag_ms = item.clock_lag_ms(given.clock_ahead_ms);
            let (Some(copy), name) = (&item.copy, script.name(&item.key)) else { continue };
            script.select(item.place.db);
            let placeholder = (is_blind && copy.dump().is_some() && copy.memory() >= HEAVY_BYTES).then(|| script.withhold(copy));
            let other = placeholder.or_else(|| (lag_ms != 0).then(|| copy.with_times(|time_ms| time_ms.saturating_add(lag_ms))));
            let given = other.as_ref().unwrap_or(copy);
            script.memory += given.memory();
            given.requests(&name).into_iter().for_each(|request| script.push(Role::Copy(index), request));
            copy.tally().for_each(|request| script.push(Role::Scaffold, request));
            if item.write && item.partial_copy.is_none() && copy.dump().is_none() {
                script.dump(item.place.db, Role::Before(index), &item.key);
            }
        }
        for (index, command) in commands.iter().enumerate() {
            give_way().await;
            script.select(command.db);
            if let Some(look) = script.hint(index).look(&script.copies) {
                script.push(Role::Look(index), look);
            }
            script.push(Role::Command(index), script.on_copies(index));
            if command.is_script() {
                script.push(Role::Notes, Notes::request_on(&script.copies, script.recipient()));
            } else if let Some((db, key)) = given.noted_bytes_max.and_then(|_| derived::noted_key(command)) {
                script.dump(db, Role::Derived(index), &key);
            }
        }
        for (index, item) in items.iter().enumerate().filter(|(_, item)| item.write) {
            give_way().await;
            script.dump(item.place.db, Role::After(index), &item.key);
        }
        let kind = |item: &Item| (item.place.db, !item.write && item.copy.is_some());
        for alike in items.chunk_by(|one, next| kind(one) == kind(next)).flat_map(|alike| alike.chunks(UNLINKED_MAX)) {
            give_way().await;
            let (db, must_exist) = kind(&alike[0]);
            let words = Vec::from_iter([Bytes::from_static(b"UNLINK")].into_iter().chain(alike.iter().map(|item| script.name(&item.key))));
            script.add(db, Role::Deleted(if must_exist { alike.len() } else { 0 }), &words);
        }
        if let Some(first) = commands.first().filter(|_| given.is_group) {
            // `group.lua` keeps the budget under this name.
            let budget = [script.copies.strip_suffix(b":").unwrap_or_default(), b"+"].concat();
            script.add(first.db, Role::Deleted(0), &[b"UNLINK", &budget[..]]);
        }
        let has_timed_key = items.iter().any(|item| (item.is_watched || item.is_opaque && item.write) && item.expires_ms().is_some());
        if given.is_timed || has_partial_copies || has_timed_key {
            script.push(Role::Time, Request::new(&["TIME"]));
        }
        script.select(db);
        if commands.iter().any(|command| command.spec.name == "hello") {
            script.push(Role::Scaffold, Request::new(&["HELLO", if proto == Proto::Resp3 { "3" } else { "2" }]));
        }
        script.requests.push(EXEC.clone());
        script
    }

    /// The placeholder for `copy`.
    fn withhold(&mut self, copy: &'a Image) -> Image {
        let text = self.name(&digits(self.withheld.len()));
        self.withheld.insert(text.clone(), &copy.content);
        Image { content: Content::Commands(vec![vec!["SET".into(), text]]), expires_ms: copy.expires_ms }
    }

    /// `image`, or the value whose placeholder it is.
    fn revealed(&self, image: Image) -> Image {
        let text =
            image.dump().filter(|_| !self.withheld.is_empty()).and_then(|payload| dump::Content::read(payload).ok()?.as_string().cloned());
        match text.and_then(|text| self.withheld.get(&text)) {
            Some(content) => Image { content: Content::clone(content), ..image },
            None => image,
        }
    }

    /// The request that deletes what the scripts have left, if the server had forgotten the script that does so.
    pub(crate) fn clearing(&self) -> Request {
        Notes::request_on(&self.copies, Recipient { needs_texts: true, ..self.recipient() })
    }

    fn recipient(&self) -> Recipient<'a> {
        Recipient { scripts: self.given.sent, shard: self.place.shard, needs_texts: self.given.needs_texts }
    }

    /// The requests, to be sent all at once.
    pub(crate) fn requests(&self) -> &[Bytes] {
        &self.requests
    }

    /// The requests to send without MULTI, on a connection of its own. `None` unless `replies` say that the server's memory is full, and
    /// the commands may run all the same.
    pub(crate) fn apart(&self, replies: &[Bytes]) -> Option<Vec<Bytes>> {
        let may_run = self.commands.iter().all(|command| !command.spec.flags.contains(Flags::DENYOOM));
        // A server checks that it has and allows a command before it checks its memory.
        let is_denied = replies.iter().any(|reply| denial::is_denial(reply));
        if !may_run || is_denied || !replies.iter().any(|reply| ServerError::Oom.matches(reply)) {
            return None;
        }
        let inner = self.requests.get(1..self.requests.len() - 1)?;
        Some(inner.iter().zip(&self.roles).map(|(request, role)| self.though_full(request, *role)).collect())
    }

    /// Reads the replies to the requests of [`apart`](Self::apart); `None` if FLUSHALL has deleted copies meanwhile.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub(crate) fn read_apart(&self, replies: &[Bytes]) -> Result<Option<Worked>, ExecError> {
        let lacks = |(role, reply): (&Role, &Bytes)| matches!(*role, Role::Deleted(least @ 1..) if integer(reply) != Some(least as i64));
        let worked = self.worked(replies)?;
        // A run that has made a value up has deleted that copy itself, and does not count.
        let is_made_up = worked.notes.values().flat_map(|notes| &notes.lacks).any(|lack| lack.guess == Guess::MadeUp);
        Ok(Some(worked).filter(|worked| is_made_up || !worked.refused.is_empty() || !self.roles.iter().zip(replies).any(lacks)))
    }

    /// Reads the replies to the requests, none of which is a redirect.
    ///
    /// # Errors
    /// When the server has refused the computation itself.
    pub(crate) fn read(&self, replies: &[Bytes]) -> Result<Worked, ExecError> {
        let [_, queued @ .., executed] = replies else { return Err(ExecError::Unreachable) };
        match queued.iter().zip(&self.roles).find(|(reply, _)| is_error(reply)) {
            Some((error, Role::Copy(index))) if trial::is_unreadable(error) => {
                Ok(Worked { refused: vec![(*index, error.clone())], ..self.worked(&[])? })
            }
            // Nothing ran. Outside a transaction, this error becomes the reply to the one command.
            Some((error, _)) => {
                Err(ExecError::Refused(self.commands.first().map_or_else(|| error.clone(), |first| self.unnamed(first, error))))
            }
            None => match elements(executed) {
                Ok(Some(inner)) if inner.len() == self.roles.len() => self.worked(&inner),
                _ => Err(ExecError::Refused(executed.clone())),
            },
        }
    }

    /// Reads the replies between those to MULTI and EXEC.
    fn worked(&self, inner: &[Bytes]) -> Result<Worked, ExecError> {
        let notes = self.roles.iter().zip(inner).filter(|(role, _)| **role == Role::Notes);
        let noted: usize = notes.map(|(_, reply)| Notes::memory(reply)).sum();
        if noted > 0 && !reply_room::can_afford(noted) {
            return Ok(Worked { lacks_room: true, ..Worked::default() });
        }
        let version = self.items.iter().find(|item| item.place == self.place && !item.is_opaque).map(|item| item.version);
        let mut worked = Worked {
            version: version.filter(|version| self.withheld.is_empty() || self.items.iter().all(|item| item.version == *version)),
            clock_ahead_ms: self.given.clock_ahead_ms,
            hints: self.given.hints.clone(),
            after: vec![None; self.items.len()],
            ..Worked::default()
        };
        let image = |at: usize| Image::of(&Value::parse(&inner[at]).map_err(|_| ExecError::Unreachable)?, &inner[at + 1]);
        for (at, (role, reply)) in self.roles.iter().zip(inner).enumerate() {
            match role {
                Role::Copy(index) if trial::is_unreadable(reply) => worked.refused.push((*index, reply.clone())),
                Role::Scaffold | Role::Copy(_) | Role::Deleted(_) if is_error(reply) => {
                    return Err(ExecError::Refused(reply.clone()));
                }
                Role::Scaffold | Role::Copy(_) | Role::Deleted(_) | Role::Expiry => {}
                Role::Look(index) => _ = worked.looks.insert(*index, reply.clone()),
                Role::Command(index) => {
                    let command = &self.commands[*index];
                    let omitted = command.keys.first().and_then(|key| self.item(command, key)?.omitted());
                    worked.replies.push(self.hint(*index).reply(command.spec.name, omitted, self.unnamed(command, reply)));
                }
                Role::Start => worked.began_ms = unix_ms(reply),
                Role::Time => worked.now_ms = Some(unix_ms(reply).ok_or_else(|| ExecError::Refused(reply.clone()))?),
                Role::Notes => _ = worked.notes.insert(worked.replies.len() - 1, Notes::read(reply)?),
                Role::Before(index) => _ = worked.before.insert(self.items[*index].name(), image(at)?),
                Role::Derived(index) => _ = worked.derived.insert(*index, image(at)?.map(|image| self.revealed(image))),
                Role::After(index) => worked.after[*index] = Some(image(at)?.map(|image| self.revealed(image))),
            }
        }
        Ok(Worked { final_error: sandboxed::final_error(self.commands, &worked.replies, self.token), ..worked })
    }

    /// `request`, which has this role, for a server whose memory is full. A copy is allowed there because it is deleted soon.
    fn though_full(&self, request: &Bytes, role: Role) -> Bytes {
        let other = match role {
            Role::Copy(index) => {
                Value::parse(request).ok().and_then(|words| texts(&words)).map(|words| forced(&self.name(&self.items[index].key), &words))
            }
            // Without MULTI it would wait, for a copy that nothing fills.
            Role::Command(index) => {
                let command = &self.commands[index];
                may_wait(command.spec, &command.request).then(|| with_least_wait(command.spec, &self.on_copies(index)))
            }
            _ => None,
        };
        other.map_or_else(|| request.clone(), Request::into_bytes)
    }

    /// The item of a `key` of `command`; `None` if it was not fetched.
    fn item(&self, command: &CrossShardCommand, (key, place): &(KeyRef, Place)) -> Option<&Item> {
        let wanted = (*place, command.request.arg(key.index as usize));
        self.items.binary_search_by(|item| (item.place, &item.key[..]).cmp(&wanted)).ok().map(|at| &self.items[at])
    }

    /// The hint for the command with this index.
    fn hint(&self, index: usize) -> Hint {
        self.given.hints.get(&(index, Bytes::new())).cloned().unwrap_or_default()
    }

    /// What `copies.lua` gets for the script with this index.
    fn terms(&self, index: usize) -> Terms {
        let (command, Given { hints, sure, steps_max, notes_use, is_group, limits, .. }) = (&self.commands[index], self.given);
        let marks = command.keys.iter().filter_map(|key| {
            let mark = match self.item(command, key) {
                None => "unread".into(),
                Some(item) if item.is_opaque => "opaque".into(),
                Some(item) => digits(item.omitted()?),
            };
            Some([command.request.arg_bytes(key.0.index as usize), mark])
        });
        let hints = hints.range((index, Bytes::new())..(index + 1, Bytes::new()));
        // A listing must also show what the other commands have done to their copies.
        let listable = if command.views.is_empty() { &[] } else { self.items };
        let types = listable.iter().filter(|item| item.place.db == command.db).flat_map(|item| [item.key.clone(), item.type_name().into()]);
        let lists: [(_, Words); 5] = [
            ("room", self.given.noted_bytes_max.iter().map(|bytes| bytes.to_string().into()).collect()),
            ("types", types.collect()),
            ("marks", marks.flatten().collect()),
            ("hints", hints.flat_map(|((_, id), hint)| [id.clone(), hint.encoded(&self.copies)]).collect()),
            ("pages", command.keys.iter().filter_map(|key| self.item(command, key)).flat_map(|item| item.pages.clone()).collect()),
        ];
        let is_metered = index >= sure && (self.given.meters_straight_lines || !command.plan().is_some_and(|plan| plan.is_straight_line));
        let mut options = Options::empty();
        options.set(Options::IS_METERED, is_metered);
        options.set(Options::MAY_BE_REPEATED, self.commands.len() > 1);
        options.set(Options::NOTES_USE, notes_use);
        options.set(Options::HAS_STAND_INS, limits.stand_ins > 0);
        options.set(Options::IS_IN_GROUP, is_group);
        // Lua's tables take several times the bytes of the values that a script reads and is given.
        let given = self.memory + command.request.bytes().len() + lists.iter().flat_map(|(_, list)| list).map(Bytes::len).sum::<usize>();
        let keys = command.keys.len().max(command.listed());
        Terms {
            options,
            steps_max: steps_max + STEPS_PER_KEY * keys,
            bytes_max: METERED_BYTES_MIN + (8 * given + BYTES_PER_KEY * keys).min(4 * METERED_BYTES_MIN),
            limits,
            lists: lists.into_iter().filter(|(_, list)| !list.is_empty()).collect(),
        }
    }

    fn name(&self, key: &[u8]) -> Bytes {
        [&self.copies[..], key].concat().into()
    }

    fn setting(&self, index: usize) -> Setting {
        let command = &self.commands[index];
        let draws = command.draws.borrow().clone().into();
        Setting { position: index, draws, ..Setting::new(self.token, command.hidden, command.db, self.participant) }
    }

    fn select(&mut self, db: u32) {
        if std::mem::replace(&mut self.db, db) != db {
            self.push(Role::Scaffold, Request::new(&["SELECT", &db.to_string()]));
        }
    }

    fn add<A: AsRef<[u8]>>(&mut self, db: u32, role: Role, args: &[A]) {
        self.select(db);
        self.push(role, Request::new(args));
    }

    /// Reads the copy of `key`, and then its expiry time.
    fn dump(&mut self, db: u32, role: Role, key: &[u8]) {
        let name = self.name(key);
        self.add(db, role, &[b"DUMP", &name[..]]);
        self.add(db, Role::Expiry, &[b"PEXPIRETIME", &name[..]]);
    }

    fn push(&mut self, role: Role, request: Request) {
        self.requests.push(request.into_bytes());
        self.roles.push(role);
    }

    /// The command with this index, with the copies' names in place of the keys'.
    fn on_copies(&self, index: usize) -> Request {
        let command = &self.commands[index];
        match (command.spec.handling, &command.script) {
            (Handling::Script, Some(script)) => {
                sandboxed::request(command, script, self.setting(index), self.terms(index), self.recipient())
            }
            (Handling::Script, None) if command.is_valid_call() => sandboxed::unknown(command, |key| self.name(key)),
            // The server may refuse the way in which it names its keys, but a cluster checks their slot first.
            _ if command.keys.is_empty() => without_keys(command.spec, &command.request, &self.name(b"")),
            _ => {
                let mut args: Vec<Bytes> = (0..command.request.argc()).map(|index| command.request.arg_bytes(index)).collect();
                // MOVE names one argument twice.
                command.keys.iter().for_each(|(key, _)| args[key.index as usize] = self.name(command.request.arg(key.index as usize)));
                // A cursor means nothing to a copy, so a scan ends with one page of all elements.
                if matches!(command.spec.name, "hscan" | "sscan" | "zscan") && parse_number::<u64>(&args[2]).is_some() {
                    args[2] = digits(0);
                    args.extend(["COUNT".into(), digits(i32::MAX)]);
                }
                self.hint(index).request(Request::new(&args))
            }
        }
    }

    /// `reply` with the client's names for those of the copies. In an error they are replaced anywhere; in other replies only as a whole
    /// string (LMPOP, XREAD).
    fn unnamed(&self, command: &CrossShardCommand, reply: &Bytes) -> Bytes {
        // The name of a copy is this prefix and the client's name.
        let (prefix, is_error) = (self.name(b""), is_error(reply));
        let mut named = memmem::find_iter(reply, &prefix).peekable();
        let names: HashSet<&[u8]> = if named.peek().is_some() { command.key_names().collect() } else { HashSet::new() };
        let (mut out, mut rest) = (Vec::new(), 0);
        for at in named {
            let key_at = at + prefix.len();
            if is_error {
                // A server may have cut the name short, or replaced its line breaks. No client can guess the prefix.
                out.extend_from_slice(&reply[rest..at]);
                rest = key_at;
            } else if let Some(string) = string_at(reply, at)
                && let Some(name) = names.get(&reply[key_at..string.end - 2])
            {
                out.extend_from_slice(&reply[rest..string.start]);
                ReplyWriter::new(&mut out, Proto::Resp2).bulk(name);
                rest = string.end;
            }
        }
        let reply = if rest == 0 { reply.clone() } else { [&out, &reply[rest..]].concat().into() };
        match &command.script {
            Some(script) if is_error => script.sandboxed.in_its_words(&reply),
            _ => reply,
        }
    }
}

/// The milliseconds in a `reply` to TIME.
fn unix_ms(reply: &Bytes) -> Option<i64> {
    let time = Value::parse(reply).ok()?;
    let part = |at: usize| parse_number::<i64>(time.items()?.get(at)?.text()?);
    part(0)?.checked_mul(1000)?.checked_add(part(1)? / 1000)
}

/// A metered script may make some ten calls for each of its keys, and use so much memory beside that for its data.
const STEPS_PER_KEY: usize = 200;
const METERED_BYTES_MIN: usize = 16 << 20;

/// What the sandbox itself keeps for a key, with its garbage.
const BYTES_PER_KEY: usize = 1024;

/// How many copies one command deletes.
const UNLINKED_MAX: usize = 128;

/// The range in `reply` of the bulk string whose text begins at `text`, with its head and end; `None` if no bulk string begins there.
fn string_at(reply: &[u8], text: usize) -> Option<Range<usize>> {
    let head = reply[..text].strip_suffix(b"\r\n")?;
    let start = head.iter().rposition(|byte| !byte.is_ascii_digit()).filter(|at| head[*at] == b'$')?;
    let len: usize = parse_number(&head[start + 1..])?;
    let end = text.checked_add(len)?.checked_add(2)?;
    reply.get(text..end)?.ends_with(b"\r\n").then_some(start..end)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::command::{self, Keys};
    use weft_redis::resp::{Limits, RequestDecoder};
    use weft_redis::slot::Slot;
    use weft_txn::protocol::internal_keys;

    use super::*;

    fn decoded(request: &Bytes) -> Request {
        RequestDecoder::default().decode(&mut request[..].into(), &Limits::default()).unwrap().unwrap()
    }

    fn names(requests: &[Bytes]) -> String {
        Vec::from_iter(requests.iter().map(|request| String::from_utf8(decoded(request).arg(0).to_vec()).unwrap())).join(" ")
    }

    #[tokio::test]
    async fn the_commands_see_copies_and_the_client_its_own_names() {
        let request = Request::new(&["RENAME", "a", "b"]);
        let spec = command::lookup(&request).unwrap();
        let mut keys = Keys::new();
        command::keys(spec, &request, &mut keys).unwrap();
        let place = |key: &str| Place { slot: Some(Slot::of(key.as_bytes())), shard: weft_routing::slot_map::ShardId::new(0), db: 0 };
        let keys = keys.iter().zip(["a", "b"]).map(|(key, name)| (*key, place(name))).collect();
        let commands = [CrossShardCommand::new(spec, request, 0, keys)];
        let copy = Image { content: Content::Dump("value".into()), expires_ms: 0 };
        let item = |name: &'static str, copy| Item { copy, ..Item::new(place(name), name.into(), true, false) };
        let items = [item("a", Some(copy)), item("b", None)];
        let participant = Participant::Slot(Slot::of(b"a"), 0);
        let given = Given {
            hints: &Hints::new(),
            sure: 0,
            meters_straight_lines: true,
            steps_max: 0,
            notes_use: false,
            is_group: false,
            is_timed: false,
            clock_ahead_ms: 0,
            noted_bytes_max: None,
            limits: crate::sandboxed::Limits::default(),
            sent: &SentScripts::default(),
            needs_texts: true,
        };
        let script = Script::new(&participant, place("a"), Job { commands: &commands, proto: Proto::Resp2, tries: 0 }, &items, given).await;
        assert_eq!(names(script.requests()), "MULTI RESTORE RENAME DUMP PEXPIRETIME DUMP PEXPIRETIME UNLINK EXEC");
        let renamed = decoded(&script.requests()[2]);
        assert!(renamed.args_from(1).all(|name| internal_keys::is_internal(name) && Slot::of(name) == Slot::of(b"a")));

        let refused = vec![Bytes::from_static(b"-OOM command not allowed\r\n"); 9];
        assert_eq!(names(&script.apart(&refused).unwrap()), "EVAL RENAME DUMP PEXPIRETIME DUMP PEXPIRETIME UNLINK");
        let queued = vec![Bytes::from_static(b"+QUEUED\r\n"); 8];
        assert!(script.apart(&queued).is_none());
        let executed = Bytes::from_static(b"*7\r\n+OK\r\n+OK\r\n$-1\r\n:-2\r\n$5\r\nvalue\r\n:-1\r\n:1\r\n");
        let worked = script.read(&[queued, vec![executed]].concat()).unwrap();
        assert_eq!(worked.replies, ["+OK\r\n"]);
        assert_eq!(worked.after[0], Some(None));
        assert_eq!(worked.after[1].clone().unwrap().unwrap().dump().unwrap(), "value");
        let name = String::from_utf8(renamed.arg(1).to_vec()).unwrap();
        let reply = Bytes::from(format!("*2\r\n${}\r\n{name}\r\n$1\r\nx\r\n", name.len()));
        assert_eq!(script.unnamed(&commands[0], &reply), "*2\r\n$1\r\na\r\n$1\r\nx\r\n");
        let reply = Bytes::from(format!("-ERR no such key '{name}'\r\n"));
        assert_eq!(script.unnamed(&commands[0], &reply), "-ERR no such key 'a'\r\n");
        // Another key, a longer string, and text that only looks like a name.
        for other in [format!("{name}x"), format!("x{name}"), format!("$9\r\n{name}")] {
            let reply = Bytes::from(format!("*1\r\n${}\r\n{other}\r\n", other.len()));
            assert_eq!(script.unnamed(&commands[0], &reply), reply);
        }
    }
}
