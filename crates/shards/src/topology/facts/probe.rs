//! What a server lets weft do. INFO does not tell, so the control plane tries a script, in the way that the steps take.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::join;
use redis::aio::MultiplexedConnection;
use redis::{RedisError, RedisResult, Value};
use weft_redis::command::{self, CommandSpec, Handling};
use weft_redis::resp::Info;

use super::ServerFacts;
use crate::topology::output_limit::OutputLimit;
use crate::topology::replication::report::Report;
use crate::topology::rights;

/// What the last try at a server has shown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probed {
    /// The error with which it refuses weft's scripts, if it does.
    pub script_refusal: Option<String>,
    /// What it is; `None` until it has run a script.
    pub kind: Option<ServerKind>,
    /// The commands that weft needs, and that it lacks or forbids.
    pub missing: Vec<&'static str>,
    /// The other commands that clients may send it, and that it lacked or forbade when weft met it; `None` until it has run a script.
    pub lacking: Option<Vec<&'static str>>,
    /// The names of its modules; `None` if it does not tell.
    pub modules: Option<Vec<String>>,
    /// How far its clock is ahead of this machine's, or behind. Only what the time of the question cannot explain counts.
    pub clock_ahead_ms: i64,
    /// How many connections it has and how many it takes, if they are scarce.
    pub scarce_connections: Option<(u64, u64)>,
    /// Whether it has so many connections that listing them takes it milliseconds.
    pub has_many_connections: bool,
    /// How many replicas it has, if it tells.
    pub replicas: Option<u64>,
    /// Whether it says that it has no append-only file.
    pub lacks_aof: bool,
    /// How much it lets a connection leave unread.
    pub output_limit: OutputLimit,
    /// Whether it says that it sends no keyspace notifications.
    pub lacks_notifications: bool,
    /// Whether it says that it sends them for writes, and not only for expiries, evictions and misses.
    pub notifies_writes: bool,
    /// It says that it sends them, but for no write.
    pub notifies_without_writes: bool,
}

/// What answers at a shard's address. Of several, the greatest allows the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerKind {
    /// One server. It has all keys that a script may name, or refuses those that it lacks.
    Node,
    /// A service that passes each request on by its declared keys. A script without any is refused, or runs at any of its servers.
    Endpoint,
}

impl Probed {
    /// How many seconds its clock is from this machine's, if two or more.
    pub fn clock_apart(&self) -> Option<u64> {
        Some(self.clock_ahead_ms.unsigned_abs() / 1000).filter(|seconds| *seconds >= 2)
    }

    /// Whether the server would refuse each prepare for its time.
    pub fn is_clock_unfit(&self) -> bool {
        self.clock_apart() >= Some(300)
    }

    /// Whether it lets a transaction take locks, by MSET, but refuses the DEL that releases them.
    pub fn would_keep_locks(&self) -> bool {
        self.missing.contains(&"del") && !self.missing.contains(&"mset")
    }

    /// Whether it lacks something that every transaction needs.
    fn is_unfit(&self) -> bool {
        self.script_refusal.is_some() || self.is_clock_unfit() || self.missing.iter().any(|name| rights::is_essential(name))
    }

    /// Reads `info`, which the server wrote between the two `moments`.
    fn from_info(info: &str, moments: [SystemTime; 2]) -> Self {
        let number = |field: &str| Info::new(info).number::<u64>(field);
        let [asked, answered] = moments.map(|moment| moment.duration_since(UNIX_EPOCH).unwrap_or_default());
        let time = number("server_time_usec").map(Duration::from_micros);
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let connections = number("connected_clients").zip(number("maxclients"));
        let readers = Report::read(info, Instant::now()).map_or(0, |report| report.readers() as u64);
        Self {
            clock_ahead_ms: time.map_or(0, |time| millis(time.saturating_sub(answered)) - millis(asked.saturating_sub(time))),
            scarce_connections: connections.filter(|(open, max)| CONNECTIONS_OF_A_WEFT.max(*open) >= max / 2),
            has_many_connections: number("connected_clients") > Some(MANY_CONNECTIONS),
            replicas: number("connected_slaves").map(|all| all.saturating_sub(readers)),
            modules: info.contains("# Modules").then(|| Info::new(info).modules().map(str::to_owned).collect()),
            lacks_aof: number("aof_enabled") == Some(0),
            ..Self::default()
        }
    }
}

/// The tries at one server.
#[derive(Clone, Default)]
pub(in crate::topology) struct Probe {
    /// The run of the server that was found fit, and until when that counts.
    proven: Option<(String, Instant)>,
    /// The [doubts](rights::doubts) before that try. A later one ends its proof.
    doubts: u64,
    found: Probed,
    /// Whether the last try has failed because the server was loading its data.
    is_loading: bool,
}

impl Probe {
    /// Tries again on `connection`, unless the run of the server that has these `facts` was found fit of late.
    pub(in crate::topology) async fn renew(&mut self, connection: &MultiplexedConnection, facts: &ServerFacts) {
        let proof = self.proven.as_ref().filter(|(run, _)| *run == facts.run_id);
        let doubts = rights::doubts();
        if proof.is_some_and(|(_, end)| Instant::now() < *end) && self.doubts == doubts {
            return;
        }
        // Otherwise the server is busy, loading or gone.
        if let Some(found) = ask(connection, facts, proof.map(|_| &self.found)).await {
            // Random, so that proxies which have started together do not stay in step.
            let end = Instant::now() + PROOF_AGE_MAX.mul_f64(1.0 - fastrand::f64() / 10.0);
            *self = Self { proven: (!found.is_unfit()).then(|| (facts.run_id.clone(), end)), doubts, found, is_loading: false };
            // A connection without a name whose last command is a script looks like a client that bypasses weft.
            let _ = redis::cmd("TIME").exec_async(&mut connection.clone()).await;
        } else if let Ok(info) = redis::cmd("INFO").arg("persistence").query_async::<String>(&mut connection.clone()).await {
            self.is_loading = Info::new(&info).has("loading", "1");
        }
    }

    /// `facts` with the result.
    pub(in crate::topology) fn complete(&self, facts: ServerFacts) -> ServerFacts {
        ServerFacts { probed: self.found.clone(), is_loading: self.is_loading, ..facts }
    }
}

/// The rights to ask a server for, which has so many `replicas`, and was found fit `before`. All of them take it a millisecond, and every
/// proxy asks every minute. So a repetition leaves out those that were granted and decide nothing.
fn rights_to_ask(replicas: Option<u64>, expires_fields: bool, before: Option<&Probed>) -> Vec<&'static str> {
    let before = before.filter(|before| before.replicas == replicas);
    let is_open = |name: &&str| before.is_none_or(|before| rights::is_decisive(name) || before.missing.contains(name));
    rights::names(replicas > Some(0), expires_fields).filter(is_open).collect()
}

/// The commands that weft passes on to the shards, other than its own rights.
fn clients_commands() -> impl Iterator<Item = &'static CommandSpec> {
    let is_passed_on = |spec: &&CommandSpec| {
        spec.subcommands.is_empty()
            && !matches!(spec.handling, Handling::Local | Handling::Disabled(_) | Handling::Later(_) | Handling::Refused(_))
    };
    let rights = Vec::from_iter(rights::names(true, false));
    command::all().filter(is_passed_on).filter(move |spec| !rights.contains(&spec.name))
}

async fn ask(connection: &MultiplexedConnection, facts: &ServerFacts, before: Option<&Probed>) -> Option<Probed> {
    let is_clustered = facts.cluster_enabled;
    let (asked, sections) = (SystemTime::now(), ["server", "clients", "persistence", "replication", "module_list"]);
    let info: String = redis::cmd("INFO").arg(&sections).query_async(&mut connection.clone()).await.unwrap_or_default();
    let mut found = Probed::from_info(&info, [asked, SystemTime::now()]);
    let names = rights_to_ask(found.replicas, facts.expires_fields(), before);
    // A server renames commands only when it starts, so a repetition does not ask again.
    found.lacking = before.and_then(|before| before.lacking.clone());
    let commands = if found.lacking.is_none() { Vec::from_iter(clients_commands()) } else { Vec::new() };
    // A static shard has to take keys of any slots in one script.
    let mut answer = run(connection, if is_clustered { &[] } else { &KEYS }, &commands, &names).await;
    if is_clustered && answer.as_ref().is_err_and(|error| error.code() == Some("ERR") && !is_for_good(error)) {
        found.kind = Some(ServerKind::Endpoint);
        answer = run(connection, &KEYS[..1], &commands, &names).await;
    }
    match answer {
        Ok((has_checked, missing, lacking)) => {
            found.kind = Some(if has_checked || !is_clustered { ServerKind::Node } else { ServerKind::Endpoint });
            found.missing = missing.into_iter().filter_map(|index| names.get(index).copied()).collect();
            found.lacking.get_or_insert_with(|| lacking.into_iter().filter_map(|index| Some(commands.get(index)?.name)).collect());
        }
        Err(error) if error.to_string().to_uppercase().contains("CROSSSLOT") => {
            (found.kind, found.script_refusal) = (Some(ServerKind::Endpoint), Some(SHARDED.to_owned()));
        }
        Err(error) if is_for_good(&error) => {
            found.script_refusal = error.detail().map(|text| format!("{text:.100}").replace(char::is_control, " "));
        }
        // Another endpoint may have the key.
        Err(_) if found.kind.is_some() => {}
        Err(_) => return None,
    }
    // A refused question would fill ACL LOG.
    let settings = if found.missing.contains(&"config|get") { Vec::new() } else { settings(connection).await };
    if let Some((_, flags)) = settings.iter().find(|(name, _)| name == NOTIFICATIONS) {
        found.lacks_notifications = flags.is_empty();
        found.notifies_writes = has_write_events(flags.as_bytes());
        found.notifies_without_writes = !found.lacks_notifications && !found.notifies_writes;
    }
    found.output_limit = OutputLimit::read(&Vec::from_iter(settings.into_iter().flat_map(<[String; 2]>::from)));
    Some(found)
}

/// The names and values of the settings that the probe reads. Empty if the server does not tell.
async fn settings(connection: &MultiplexedConnection) -> Vec<(String, String)> {
    let mut question = redis::Cmd::new();
    question.arg(&OutputLimit::QUESTION).arg(NOTIFICATIONS);
    question.query_async(&mut connection.clone()).await.unwrap_or_default()
}

/// The setting of a server that chooses its keyspace notifications.
pub const NOTIFICATIONS: &str = "notify-keyspace-events";

/// Whether these `flags` of that setting include the events of some write.
pub fn has_write_events(flags: &[u8]) -> bool {
    flags.iter().any(|flag| !b"KExem".contains(flag))
}

/// The answer of the script, with these `keys`, for `commands` and the rights of these `names`.
async fn run(
    connection: &MultiplexedConnection,
    keys: &[&str],
    commands: &[&CommandSpec],
    names: &[&str],
) -> RedisResult<(bool, Vec<usize>, Vec<usize>)> {
    let commands = Vec::from_iter(commands.iter().map(|spec| format!("{} {}", spec.name, spec.arity.unsigned_abs()))).join(" ");
    let digest = sha1_smol::Sha1::from(SCRIPT).digest().to_string();
    let load = async { redis::cmd("SCRIPT").arg(&["LOAD", SCRIPT]).query_async::<Value>(&mut connection.clone()).await };
    let call = |verb: &str, script: &str| {
        let call = redis::cmd(verb).arg(script).arg(keys.len()).arg(keys).arg(&commands).arg(names).clone();
        async move { call.query_async(&mut connection.clone()).await }
    };
    match join(load, call("EVALSHA", &digest)).await {
        (Err(error), _) if error.code() == Some("OOM") => call("EVAL", SCRIPT).await,
        (loaded, answer) => loaded.and(answer),
    }
}

/// Whether `error` says that the command is forbidden or missing, or that Valkey has no engine for Lua.
fn is_for_good(error: &RedisError) -> bool {
    let says = |words| error.detail().is_some_and(|text| text.contains(words));
    error.code() == Some("NOPERM") || ["unknown command", "unknown subcommand", "scripting engine"].into_iter().any(says)
}

const SCRIPT: &str = include_str!("probe.lua");

/// Keys of two slots.
const KEYS: [&str; 2] = ["__weft:{a}", "__weft:{b}"];

const SHARDED: &str = "CROSSSLOT, so it has shards itself; turn its cluster API on, and name it under `topology.cluster.seeds`";

/// What one busy worker may open.
const CONNECTIONS_OF_A_WEFT: u64 = 100;

/// See [`Probed::has_many_connections`].
const MANY_CONNECTIONS: u64 = 500;

/// After so long, weft notices that a right was taken away.
const PROOF_AGE_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repetition_asks_for_the_rights_that_decide_or_were_missing() {
        let before = Probed { missing: vec!["xclaim"], replicas: Some(0), ..Probed::default() };
        let again = "del echo exec exists get mset multi sadd set smove srem time watch xclaim client|tracking";
        assert_eq!(rights_to_ask(Some(0), false, Some(&before)).join(" "), again);
        assert_eq!(rights_to_ask(Some(0), false, None), Vec::from_iter(rights::names(false, false)));
        assert!(rights_to_ask(Some(1), false, Some(&before)).contains(&"wait"));
    }
}
