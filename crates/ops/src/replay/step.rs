//! What a replay knows about a recorded request before it sends it: its keys, and what can make two correct servers disagree about it.
//!
//! | Recorded | Replayed |
//! |---|---|
//! | a blocking command | It is held, and sent when the reference has something for it, or its timeout has passed in the log. So no client is woken. |
//! | XADD with `*` | It gets the time of its line, so that later requests find the entry. If a script of the log calls XADD, all IDs are new. |
//! | a scan | Its first call runs all of it on both sides. The other calls are not judged. |
//! | a script or function without its text | The writes that MONITOR shows inside it run instead. It is not judged, and neither is its transaction. |
//! | AUTH, WAIT, MIGRATE, CLIENT REPLY, CLIENT TRACKING, administrative commands | They are not sent. So ACLs and keyspace notifications are not tested. |

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use weft_advise::{digest, keys_of, printable, spelt};
use weft_redis::command::{self, Access, CommandSpec, Flags, Handling, Output};
use weft_redis::resp::{Request, is_option};

/// A database, and a name in it.
pub(super) type Key = (u32, Bytes);

/// What the recorded server ran at one instant: a request, or a transaction from its MULTI to its EXEC.
pub(super) struct Step {
    pub(super) client: Bytes,
    pub(super) time: Duration,
    /// At least one.
    pub(super) calls: Vec<Call>,
    /// The keys that a transaction's client has watched.
    pub(super) watched: Vec<Key>,
    /// False for what the replay sends in place of a request, or to prepare one.
    pub(super) is_recorded: bool,
}

/// One line of the log.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) line: u64,
    pub(super) db: u32,
    pub(super) request: Request,
    pub(super) spec: Option<&'static CommandSpec>,
    pub(super) keys: Vec<(Key, Access)>,
    /// The digest of its script, or the name of its function.
    pub(super) script: Option<Bytes>,
    /// The commands that its script called on the recorded server.
    pub(super) inner: Vec<Call>,
    /// Why it is not sent.
    pub(super) omission: Option<Doubt>,
}

/// Why a request, a message or a key cannot be judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Doubt {
    Clock,
    Expiry,
    Random,
    Order,
    Cursor,
    Trimming,
    ServerState,
    Wording,
    NotSent,
    NoScript,
    UnknownCommand,
    Incomplete,
    Unreadable,
    EarlierScript,
    EarlierDifference,
}

impl Step {
    pub(super) fn of(client: Bytes, time: Duration, call: Call) -> Self {
        Self { client, time, calls: vec![call], watched: Vec::new(), is_recorded: true }
    }

    /// A step of the same client with only `call`, which does not count as a request.
    pub(super) fn substitute(&self, call: Call) -> Self {
        Self { is_recorded: false, ..Self::of(self.client.clone(), self.time, call) }
    }

    pub(super) fn is_transaction(&self) -> bool {
        self.calls.len() > 1
    }

    /// Its calls, each followed by the commands of its script.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().flat_map(|call| std::iter::once(call).chain(&call.inner))
    }

    /// The keys that it is known to use. A script that takes another branch than in the recording may use others.
    pub(super) fn keys(&self) -> impl Iterator<Item = (&Key, Access)> {
        let used = self.commands().flat_map(|call| &call.keys).map(|(key, access)| (key, *access));
        used.chain(self.watched.iter().map(|key| (key, Access::Read)))
    }

    pub(super) fn has_script(&self) -> bool {
        self.calls.iter().any(|call| call.script.is_some())
    }

    /// Whether its keys do not tell all that it depends on or changes, for another reason than a script.
    pub(super) fn runs_alone(&self) -> bool {
        self.calls.iter().any(|call| {
            let Some(spec) = call.spec else { return true };
            match spec.handling {
                _ if matches!(spec.name, "quit" | "reset" | "sort" | "sort_ro" | "move" | "copy") => true,
                Handling::Local | Handling::Transaction | Handling::AnyShard | Handling::Script => false,
                Handling::PubSub | Handling::Cursor => true,
                _ => call.keys.is_empty() || call.varying_write().is_some(),
            }
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.calls.iter().map(|call| call.request.bytes().len()).sum()
    }
}

impl Call {
    pub(super) fn new(line: u64, db: u32, request: Request) -> Self {
        let spec = command::lookup(&request).ok();
        let found = spec.map(|spec| keys_of(spec, &request)).unwrap_or_default();
        let keys = found.iter().map(|key| ((db, request.arg_bytes(key.index as usize)), key.access)).collect();
        let script = match spec.map_or("", |spec| spec.name) {
            "eval" | "eval_ro" => Some(digest(request.arg(1)).into()),
            "evalsha" | "evalsha_ro" => Some(request.arg(1).to_ascii_lowercase().into()),
            "fcall" | "fcall_ro" => Some(Bytes::copy_from_slice(request.arg(1))),
            _ => None,
        };
        let omission = spec.is_some_and(is_withheld).then_some(Doubt::NotSent);
        Self { line, db, request, spec, keys, script, inner: Vec::new(), omission }
    }

    /// The command's name in the table, or nothing.
    pub(super) fn name(&self) -> &'static str {
        self.spec.map_or("", |spec| spec.name)
    }

    /// The command as a report shows it.
    pub(super) fn title(&self) -> String {
        match (&self.script, self.spec) {
            (Some(name), _) if self.is_function() => format!("function {}", printable(name)),
            (Some(digest), _) => format!("script {:.10}", printable(digest)),
            (None, Some(spec)) => spelt(spec.name),
            (None, None) => printable(self.request.arg(0)).to_uppercase(),
        }
    }

    pub(super) fn is_function(&self) -> bool {
        self.name().starts_with("fcall")
    }

    pub(super) fn is_write(&self) -> bool {
        self.spec.is_some_and(CommandSpec::is_write)
    }

    pub(super) fn is_subscription(&self) -> bool {
        self.name().ends_with("subscribe")
    }

    pub(super) fn may_wait(&self) -> bool {
        self.spec.is_some_and(|spec| command::may_wait(spec, &self.request))
    }

    pub(super) fn may_publish(&self) -> bool {
        self.script.is_some() || self.name().ends_with("publish")
    }

    pub(super) fn may_set_expiry(&self) -> bool {
        match self.name() {
            "set" => self.request.argc() > 3,
            _ => self.script.is_some() || self.spec.is_none_or(can_set_expiry),
        }
    }

    pub(super) fn may_expire_fields(&self) -> bool {
        self.name().starts_with('h') && self.may_set_expiry()
    }

    /// If it trims a stream approximately: a length below which the stream is still whole.
    pub(super) fn approximate_length(&self) -> Option<i64> {
        let options = self.request.args_from(2).take(TRIM_WORDS_MAX);
        let at = matches!(self.name(), "xadd" | "xtrim").then_some(options)?.position(|word| word == b"~")? + 2;
        let length = self.request.args_from(at + 1).next().and_then(|word| str::from_utf8(word).ok()?.parse().ok());
        Some(length.filter(|_| is_option(self.request.arg(at - 1), "MAXLEN")).unwrap_or(0))
    }

    /// Whether it has the option BY with a pattern that names no keys, such as `nosort`.
    fn has_constant_weights(&self) -> bool {
        let mut pairs = self.request.args_from(2).zip(self.request.args_from(3));
        pairs.any(|(option, pattern)| is_option(option, "BY") && !pattern.contains(&b'*'))
    }

    /// What can make its reply vary, beyond what the comparison of replies allows for.
    pub(super) fn varying_reply(&self) -> Option<Doubt> {
        match self.name() {
            "spop" | "srandmember" | "hrandfield" | "zrandmember" | "randomkey" => Some(Doubt::Random),
            "scan" | "sscan" | "hscan" | "zscan" => Some(Doubt::Cursor),
            "xclaim" | "xautoclaim" | "xpending" | "xinfo|consumers" | "xinfo|stream" => Some(Doubt::Clock),
            // GT and LT compare two deadlines, which may be in the same millisecond.
            "expire" | "pexpire" | "expireat" | "pexpireat"
                if self.request.args_from(3).any(|word| is_option(word, "GT") || is_option(word, "LT")) =>
            {
                Some(Doubt::Clock)
            }
            // Such a pattern leaves the members of a set as they are stored.
            "sort" | "sort_ro" if self.has_constant_weights() => Some(Doubt::Order),
            "xadd" | "xtrim" | "time" => None,
            _ if self.reads_expiry() => None,
            "memory|usage" | "client|id" | "role" | "lolwut" => Some(Doubt::ServerState),
            name if name.starts_with("command") || name.starts_with("cluster") => Some(Doubt::ServerState),
            _ => self.spec.filter(|spec| spec.tips.output == Output::Nondeterministic).map(|_| Doubt::ServerState),
        }
    }

    /// What can make the result of a script vary if it calls this command.
    pub(super) fn varying_result(&self) -> Option<Doubt> {
        match self.name() {
            "smembers" | "sinter" | "sunion" | "sdiff" | "keys" | "hkeys" | "hvals" => Some(Doubt::Order),
            "time" => Some(Doubt::Clock),
            _ if self.reads_expiry() => Some(Doubt::Clock),
            _ => self.varying_reply(),
        }
    }

    /// What can make it write other values on two servers, even if their replies are the same.
    pub(super) fn varying_write(&self) -> Option<Doubt> {
        if self.script.is_none() {
            return self.varying_reply().filter(|_| self.is_write());
        }
        let first = self.inner.iter().position(|call| call.varying_result().is_some())?;
        self.inner[first].varying_result().filter(|_| self.inner[first..].iter().any(Self::is_write))
    }

    pub(super) fn reads_expiry(&self) -> bool {
        self.name().ends_with("ttl") || self.name().ends_with("expiretime")
    }
}

/// Whether a command gives a key or a field an expiry, with some arguments.
pub(super) fn can_set_expiry(spec: &CommandSpec) -> bool {
    matches!(spec.name, "set" | "restore" | "rename" | "renamenx" | "copy" | "move")
        || spec.is_write() && (spec.name.contains("expire") || spec.name.ends_with("ex"))
}

/// Whether a command would act outside of the replay, or needs what a log lacks, such as a password or the ID of another client.
fn is_withheld(spec: &CommandSpec) -> bool {
    spec.flags.contains(Flags::ADMIN)
        || matches!(spec.name, "auth" | "migrate" | "wait" | "waitaof" | "client|reply" | "client|tracking" | "client|caching")
}

/// The options of XADD that can precede `~`, and `~` itself.
const TRIM_WORDS_MAX: usize = 4;
