//! The one MULTI in which a server computes on copies: how to build it, and how to read its replies.
//!
//! ```text
//! MULTI
//! RESTORE __weft:c:<run>:<key> …   for each key that exists, in its database
//! the commands                     with these names in place of the keys'
//! DUMP, PEXPIRETIME                of each copy that they may have written
//! UNLINK                           of all copies
//! TIME                             if a watched key has a time to live
//! EXEC
//! ```
//!
//! A SELECT stands wherever the database changes, and at the end, since the connection is shared. A server that refuses one of the commands
//! while it queues them runs none, so the connection's database stays as it was. The same is true for HELLO, which may be among the
//! commands.
//!
//! A server whose memory is full queues none of this, although it may accept the commands themselves. Then everything is sent [without
//! MULTI](Script::apart), on a connection of its own. The copies of each run have unique names. If weft dies in between, the sweeper
//! deletes them.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use bytes::Bytes;
use memchr::memmem;

use super::notes::Notes;
use super::shim::{self, Setting, Token};
use super::{CrossShardCommand, integer, payload, trial};
use crate::command::{Flags, Handling, may_wait, with_least_wait};
use crate::resp::{EXEC, MULTI, Proto, Request, Value, elements};
use crate::route::Place;
use crate::txn::outcome::ExecError;
use crate::txn::protocol::{Participant, denial, memory};
use crate::upstream::give_way;

/// A key, and its value.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) place: Place,
    pub(super) key: Bytes,
    /// The commands may write it.
    pub(super) write: bool,
    /// The client watches it.
    pub(super) is_watched: bool,
    /// `None`: the key does not exist.
    pub(super) copy: Option<Image>,
}

impl Item {
    /// When it expires, if it is watched.
    fn watched_until(&self) -> Option<i64> {
        self.copy.as_ref().map(|copy| copy.expires_ms).filter(|expires_ms| self.is_watched && *expires_ms > 0)
    }
}

/// A value as DUMP returns it, and when it expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) payload: Bytes,
    /// Milliseconds since 1970; 0 is never.
    pub(super) expires_ms: i64,
}

impl Image {
    /// `None` for a hash without fields, which no server restores. Valkey's COPY makes one of a hash whose fields have all expired.
    pub(super) fn new(payload: Bytes, expires_ms: i64) -> Option<Self> {
        (!payload::is_empty_hash(&payload)).then_some(Self { payload, expires_ms })
    }

    /// Reads the replies to DUMP and PEXPIRETIME.
    pub(super) fn of(dump: &Bytes, expires: &Bytes) -> Result<Option<Self>, ExecError> {
        let error = [dump, expires].into_iter().find(|reply| reply.first() == Some(&b'-'));
        if let Some(error) = error {
            return Err(ExecError::Refused(error.clone()));
        }
        let payload = match Value::parse(dump) {
            Ok(Value::Bulk(payload)) => payload,
            Ok(Value::Null) => return Ok(None),
            _ => return Err(ExecError::Unreachable),
        };
        match integer(expires) {
            Some(-1) => Ok(Self::new(payload, 0)),
            // The key expired between the two commands.
            Some(-2) => Ok(None),
            Some(expires_ms) => Ok(Self::new(payload, expires_ms)),
            None => Err(ExecError::Unreachable),
        }
    }
}

/// Whether the commands have left a key as it was.
pub(super) fn is_same(one: Option<&Image>, other: Option<&Image>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.expires_ms == other.expires_ms && payload::is_same(&one.payload, &other.payload),
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// The result of the computation.
pub(super) struct Worked {
    /// The reply to each command.
    pub(super) replies: Vec<Bytes>,
    /// For each item, its new value if the commands may have written it.
    pub(super) after: Vec<Option<Option<Image>>>,
    /// The notes of each script, with its index among the commands.
    pub(super) notes: Vec<(usize, Notes)>,
    /// The error of a script after which nothing may be applied.
    pub(super) final_error: Option<ExecError>,
    /// The copy of a watched key has expired at the home. The key itself may live on, and its watch hold: its shard has another clock, and
    /// RESTORE drops a value one millisecond early.
    pub(super) has_missed_watched: bool,
}

impl Worked {
    /// The messages that the scripts have published.
    pub(super) fn messages(&self) -> Vec<[Bytes; 3]> {
        self.notes.iter().flat_map(|(_, notes)| notes.messages.iter().cloned()).collect()
    }
}

/// Where to compute: at the participant with most of the bytes, and at the next one after each failure.
pub(super) fn places(items: &[Item]) -> Vec<Place> {
    let size = |item: &Item| item.copy.as_ref().map_or(0, |copy| copy.payload.len());
    let mut places: BTreeMap<Place, usize> = BTreeMap::new();
    items.iter().for_each(|item| *places.entry(item.place).or_default() += size(item));
    let mut places = Vec::from_iter(places);
    places.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    places.into_iter().map(|(place, _)| place).collect()
}

/// The requests, and the role of each reply.
pub(super) struct Script<'a> {
    participant: &'a Participant,
    commands: &'a [CrossShardCommand],
    items: &'a [Item],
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
    /// The RESTORE of an item. It must not be an error either.
    Copy(usize),
    /// How many copies were deleted. It must be at least this number, because the commands only read these.
    Deleted(usize),
    /// The reply to the command with this index.
    Command(usize),
    /// The notes of the script before it.
    Notes,
    /// The DUMP of an item after the commands; its expiry time follows.
    After(usize),
    Expiry,
    /// The home's clock, and when the first watched key expires.
    Time(i64),
}

impl<'a> Script<'a> {
    /// `commands` on copies of `items`, at `participant`, whose connection has database `db` selected and speaks `proto`.
    pub(super) async fn new(
        participant: &'a Participant,
        db: u32,
        proto: Proto,
        commands: &'a [CrossShardCommand],
        items: &'a [Item],
    ) -> Self {
        let (requests, token) = (vec![MULTI.clone()], Token::random());
        let copies = Setting::new(token, 0, 0, participant).copies();
        let mut script = Self { participant, commands, items, requests, roles: Vec::new(), db, token, copies };
        for (index, item) in items.iter().enumerate() {
            give_way().await;
            let Some(restore) = script.restore(&[b"RESTORE"], item) else { continue };
            script.select(item.place.db);
            script.push(Role::Copy(index), restore);
        }
        for (index, command) in commands.iter().enumerate() {
            give_way().await;
            let request = script.on_copies(command);
            script.select(command.db);
            script.push(Role::Command(index), request);
            if command.is_script() {
                script.push(Role::Notes, Notes::request(&script.setting(command)));
            }
        }
        for (index, item) in items.iter().enumerate().filter(|(_, item)| item.write) {
            give_way().await;
            let name = script.name(&item.key);
            script.add(item.place.db, Role::After(index), &[b"DUMP", &name[..]]);
            script.add(item.place.db, Role::Expiry, &[b"PEXPIRETIME", &name[..]]);
        }
        let kind = |item: &Item| (item.place.db, !item.write && item.copy.is_some());
        for alike in items.chunk_by(|one, next| kind(one) == kind(next)).flat_map(|alike| alike.chunks(UNLINKED_MAX)) {
            give_way().await;
            let (db, must_exist) = kind(&alike[0]);
            let words = Vec::from_iter([Bytes::from_static(b"UNLINK")].into_iter().chain(alike.iter().map(|item| script.name(&item.key))));
            script.add(db, Role::Deleted(if must_exist { alike.len() } else { 0 }), &words);
        }
        if let Some(expires_ms) = items.iter().filter_map(Item::watched_until).min() {
            script.push(Role::Time(expires_ms), Request::new(&["TIME"]));
        }
        script.select(db);
        if commands.iter().any(|command| command.spec.name == "hello") {
            script.push(Role::Scaffold, Request::new(&["HELLO", if proto == Proto::Resp3 { "3" } else { "2" }]));
        }
        script.requests.push(EXEC.clone());
        script
    }

    /// The requests, to be sent all at once.
    pub(super) fn requests(&self) -> &[Bytes] {
        &self.requests
    }

    /// The requests to send without MULTI, on a connection of its own. `None` unless `replies` say that the server's memory is full, and
    /// the commands may run all the same.
    pub(super) fn apart(&self, replies: &[Bytes]) -> Option<Vec<Bytes>> {
        let may_run = self.commands.iter().all(|command| !command.spec.flags.contains(Flags::DENYOOM));
        // A server checks that it has and allows a command before it checks its memory.
        let is_denied = replies.iter().any(|reply| denial::is_denial(reply));
        if !may_run || is_denied || !replies.iter().any(|reply| memory::is_refusal(reply)) {
            return None;
        }
        let inner = self.requests.get(1..self.requests.len() - 1)?;
        Some(inner.iter().zip(&self.roles).map(|(request, role)| self.though_full(request, *role)).collect())
    }

    /// Reads the replies to the requests of [`apart`](Self::apart); `None` if FLUSHALL has deleted copies meanwhile.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub(super) fn read_apart(&self, replies: &[Bytes]) -> Result<Option<Worked>, ExecError> {
        let lacks = |(role, reply): (&Role, &Bytes)| matches!(*role, Role::Deleted(least @ 1..) if integer(reply) != Some(least as i64));
        if self.roles.iter().zip(replies).any(lacks) {
            return Ok(None);
        }
        self.worked(replies).map(Some)
    }

    /// Reads the replies to the requests, none of which is a redirect.
    ///
    /// # Errors
    /// When the server has refused the computation itself.
    pub(super) fn read(&self, replies: &[Bytes]) -> Result<Worked, ExecError> {
        let [_, queued @ .., executed] = replies else { return Err(ExecError::Unreachable) };
        match queued.iter().find(|reply| reply.first() == Some(&b'-')) {
            // Nothing ran. Outside a transaction, this error becomes the reply to the one command.
            Some(error) => Err(ExecError::Refused(self.commands.first().map_or_else(|| error.clone(), |first| self.unnamed(first, error)))),
            None => match elements(executed) {
                Ok(Some(inner)) if inner.len() == self.roles.len() => self.worked(&inner),
                _ => Err(ExecError::Refused(executed.clone())),
            },
        }
    }

    /// Reads the replies between those to MULTI and EXEC.
    fn worked(&self, inner: &[Bytes]) -> Result<Worked, ExecError> {
        let after = vec![None; self.items.len()];
        let mut worked = Worked {
            replies: Vec::with_capacity(self.commands.len()),
            after,
            notes: Vec::new(),
            final_error: None,
            has_missed_watched: false,
        };
        for (at, (role, reply)) in self.roles.iter().zip(inner).enumerate() {
            match role {
                Role::Scaffold | Role::Deleted(_) if reply.first() == Some(&b'-') => return Err(ExecError::Refused(reply.clone())),
                Role::Copy(_) if reply.first() == Some(&b'-') => return Err(trial::refusal(reply)),
                Role::Scaffold | Role::Copy(_) | Role::Deleted(_) | Role::Expiry => {}
                Role::Command(index) => worked.replies.push(self.unnamed(&self.commands[*index], reply)),
                Role::Time(expires_ms) => worked.has_missed_watched = unix_ms(reply) >= Some(*expires_ms),
                Role::Notes => worked.notes.push((worked.replies.len() - 1, Notes::read(reply)?)),
                Role::After(index) => worked.after[*index] = Some(Image::of(reply, &inner[at + 1])?),
            }
        }
        Ok(Worked { final_error: shim::final_error(self.commands, &worked.replies, self.token), ..worked })
    }

    /// `request`, which has this role, for a server whose memory is full. RESTORE is allowed there because its copy is deleted soon.
    fn though_full(&self, request: &Bytes, role: Role) -> Bytes {
        let other = match role {
            Role::Copy(index) => self.restore(&[b"EVAL", RESTORE, b"1"], &self.items[index]),
            // Without MULTI it would wait, for a copy that nothing fills.
            Role::Command(index) => {
                let command = &self.commands[index];
                may_wait(command.spec, &command.request).then(|| with_least_wait(command.spec, &self.on_copies(command)))
            }
            _ => None,
        };
        other.map_or_else(|| request.clone(), Request::into_bytes)
    }

    /// `call` with the arguments of the RESTORE that makes the copy of `item`; `None` if its key does not exist.
    fn restore(&self, call: &[&[u8]], item: &Item) -> Option<Request> {
        let Image { payload, expires_ms } = item.copy.as_ref()?;
        let (name, expires) = (self.name(&item.key), expires_ms.to_string());
        Some(Request::new(&[call, &[&name[..], expires.as_bytes(), payload, b"REPLACE", b"ABSTTL"]].concat()))
    }

    fn name(&self, key: &[u8]) -> Bytes {
        [&self.copies[..], key].concat().into()
    }

    fn setting(&self, command: &CrossShardCommand) -> Setting {
        Setting::new(self.token, command.hidden, command.db, self.participant)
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

    fn push(&mut self, role: Role, request: Request) {
        self.requests.push(request.into_bytes());
        self.roles.push(role);
    }

    /// `command` with the copies' names in place of the keys'.
    fn on_copies(&self, command: &CrossShardCommand) -> Request {
        match (command.spec.handling, &command.source) {
            (Handling::Script, Some(source)) => {
                let existed = self.items.iter().filter(|item| item.place.db == command.db && item.copy.is_some()).count();
                shim::request(command, source, &self.setting(command), existed)
            }
            (Handling::Script, None) => shim::unknown(command, |key| self.name(key)),
            _ => {
                let mut args: Vec<Bytes> = (0..command.request.argc()).map(|index| command.request.arg_bytes(index)).collect();
                // MOVE names one argument twice.
                command.keys.iter().for_each(|(key, _)| args[key.index as usize] = self.name(command.request.arg(key.index as usize)));
                Request::new(&args)
            }
        }
    }

    /// `reply` with the client's names for those of the copies. In an error they are replaced anywhere; in other replies only as a whole
    /// string (LMPOP, XREAD).
    fn unnamed(&self, command: &CrossShardCommand, reply: &Bytes) -> Bytes {
        // The name of a copy is this prefix and the client's name.
        let (prefix, is_error) = (self.name(b""), reply.first() == Some(&b'-'));
        let mut named = memmem::find_iter(reply, &prefix).peekable();
        let names: HashSet<&[u8]> = match named.peek() {
            Some(_) => command.keys.iter().map(|(key, _)| command.request.arg(key.index as usize)).collect(),
            None => HashSet::new(),
        };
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
                out.extend(bulk(name));
                rest = string.end;
            }
        }
        let reply = if rest == 0 { reply.clone() } else { [&out, &reply[rest..]].concat().into() };
        match &command.source {
            Some(source) if is_error => shim::in_its_words(&reply, source, command.caller.is_some()),
            _ => reply,
        }
    }
}

/// The milliseconds in a `reply` to TIME.
fn unix_ms(reply: &Bytes) -> Option<i64> {
    let time = Value::parse(reply).ok()?;
    let part = |at: usize| std::str::from_utf8(time.items()?.get(at)?.text()?).ok()?.parse::<i64>().ok();
    part(0)?.checked_mul(1000)?.checked_add(part(1)? / 1000)
}

/// How many copies one command deletes.
const UNLINKED_MAX: usize = 128;

/// A RESTORE that a full memory does not refuse.
pub(super) const RESTORE: &[u8] = b"#!lua flags=allow-oom\nreturn redis.pcall('RESTORE', KEYS[1], unpack(ARGV))";

/// The range in `reply` of the bulk string whose text begins at `text`, with its head and end; `None` if no bulk string begins there.
fn string_at(reply: &[u8], text: usize) -> Option<Range<usize>> {
    let head = reply[..text].strip_suffix(b"\r\n")?;
    let start = head.iter().rposition(|byte| !byte.is_ascii_digit()).filter(|at| head[*at] == b'$')?;
    let len: usize = std::str::from_utf8(&head[start + 1..]).ok()?.parse().ok()?;
    let end = text.checked_add(len)?.checked_add(2)?;
    reply.get(text..end)?.ends_with(b"\r\n").then_some(start..end)
}

fn bulk(text: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::command::{self, Keys};
    use crate::resp::{Limits, RequestDecoder};
    use crate::slot::Slot;
    use crate::txn::protocol::internal_keys;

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
        let place = |key: &str| Place { slot: Some(Slot::of(key.as_bytes())), shard: crate::topology::ShardId::new(0), db: 0 };
        let keys = keys.iter().zip(["a", "b"]).map(|(key, name)| (*key, place(name))).collect();
        let commands = [CrossShardCommand::new(spec, request, 0, keys)];
        let copy = Image { payload: Bytes::from_static(b"value"), expires_ms: 0 };
        let item = |name: &'static str, copy| Item {
            place: place(name),
            key: Bytes::from_static(name.as_bytes()),
            write: true,
            is_watched: false,
            copy,
        };
        let items = [item("a", Some(copy)), item("b", None)];
        let participant = Participant::Slot(Slot::of(b"a"), 0);
        let script = Script::new(&participant, 0, Proto::Resp2, &commands, &items).await;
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
        assert_eq!(worked.after[1].clone().unwrap().unwrap().payload, "value");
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
