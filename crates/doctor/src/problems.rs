//! The list of everything that can be wrong with a deployment.
//!
//! `weft doctor`, the console, the metric `weft_problem` and the manual all take their names, severities and texts from here. A check
//! only adds what it has seen, and where.
//!
//! In front of a single server, the checks `scripts`, `rights` and `clock` only warn. With several shards, `/readyz` fails when one of them
//! is fatal. `memory_low` and `many_clients` begin at 90 % of the limit, and `memory_low` leaves out shards with an `allkeys-*` policy.

use super::{Finding, Severity};

/// Something that can be wrong.
#[derive(Debug, PartialEq, Eq)]
pub struct Problem {
    /// Its unique name. Alert rules depend on it.
    pub name: &'static str,
    /// The check that finds it. One check may find several problems.
    pub check: &'static str,
    /// How much it matters.
    pub severity: Severity,
    /// Whether an event or a setting causes it.
    pub kind: Kind,
    /// One sentence for a headline or an alert.
    pub summary: &'static str,
    /// What follows from it.
    pub meaning: &'static str,
    /// What to do.
    pub remedy: &'static str,
}

/// What causes a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Something has happened.
    Incident,
    /// The deployment is set up this way. That may be deliberate, so a warning of this kind raises no alert.
    Setup,
}

impl Problem {
    /// A finding of this problem. `detail` says what the check has seen.
    pub fn found(&self, detail: impl AsRef<str>) -> Finding {
        Finding { name: self.name, ..self.severity.of(self.check, detail, self.meaning, self.remedy) }
    }

    /// Whether only a running weft can observe it. `weft doctor` reads such a problem from that weft's metrics.
    pub fn is_local_to_proxy(&self) -> bool {
        self.check == "proxy"
    }
}

impl Kind {
    /// Its name in metrics and the console.
    pub fn label(self) -> &'static str {
        match self {
            Self::Incident => "incident",
            Self::Setup => "setup",
        }
    }
}

/// Declares a constant for each problem, and [`ALL`]. An entry has the fields of [`Problem`] in their order.
macro_rules! problems {
    ($($id:ident = $name:literal, $check:literal, $severity:ident, $kind:ident, $summary:literal, $meaning:literal, $remedy:literal;)*) => {
        $(
            #[doc = concat!($summary, ".")]
            pub const $id: Problem = Problem {
                name: $name,
                check: $check,
                severity: Severity::$severity,
                kind: Kind::$kind,
                summary: $summary,
                meaning: $meaning,
                remedy: $remedy,
            };
        )*

        /// All problems, the most urgent first. A cause comes before its symptoms.
        pub const ALL: &[Problem] = &[$($id),*];
    };
}

problems! {
    RESTORE_STOPPED = "restore_stopped", "restore", Fatal, Incident,
        "A restore has stopped",
        "no weft serves the shards that it has sealed",
        "run `weft restore` again";
    BUSY_SCRIPT = "busy_script", "access", Fatal, Incident,
        "A shard is busy with a script",
        "its keys get BUSY until the script ends",
        "send SCRIPT KILL, or FUNCTION KILL for a function; a script that has written ends only by itself, or by SHUTDOWN NOSAVE at the shard";
    UNREACHABLE = "unreachable", "access", Fatal, Incident,
        "A shard does not answer",
        "weft cannot serve the keys there",
        "check that it runs, and the address, TLS and `tls_server_name`, the user and the password";
    UNCOVERED_SLOTS = "uncovered_slots", "slots", Fatal, Incident,
        "Some slots have no node",
        "their keys get CLUSTERDOWN",
        "see `redis-cli --cluster check`";
    CLUSTER_DOWN = "cluster_down", "slots", Fatal, Incident,
        "The cluster is down",
        "its keys get CLUSTERDOWN",
        "see `redis-cli --cluster check`";
    MEMORY_FULL = "memory_full", "writes", Fatal, Incident,
        "A shard is out of memory",
        "writes and transactions with its keys are refused",
        "delete keys, raise maxmemory, or add shards";
    MIN_REPLICAS = "min_replicas", "writes", Fatal, Incident,
        "A shard refuses writes for lack of replicas",
        "writes and transactions with its keys are refused",
        "repair the replicas, or lower min-replicas-to-write";
    CANNOT_SAVE = "cannot_save", "writes", Fatal, Incident,
        "A shard cannot save to its disk",
        "writes and transactions with its keys are refused",
        "see its log and its disk";
    WRITES_PAUSED = "writes_paused", "writes", Fatal, Incident,
        "A shard has suspended writes",
        "writes and transactions with its keys are refused",
        "wait until it has loaded its data or failed over; end a pause by CLIENT UNPAUSE, or a failover by FAILOVER ABORT";
    NO_SCRIPTS = "no_scripts", "scripts", Fatal, Setup,
        "A shard runs no scripts",
        "transactions over shards are refused, and much else",
        "allow weft's user +eval +evalsha +script ~__weft:*, or see docs/reference/services.md";
    ESSENTIAL_RIGHTS = "essential_rights", "rights", Fatal, Setup,
        "weft lacks a permission that transactions need",
        "transactions fail, or keep their keys locked",
        "grant them and the keys ~__weft:*, or undo their rename-command; see \"Permissions on the shards\" in docs/reference/access.md";
    WRONG_CLOCK = "wrong_clock", "clock", Fatal, Incident,
        "The clock of a shard is five minutes off",
        "transactions over shards are refused",
        "set its clock and that of weft by NTP";
    TOO_FEW_REPLICAS = "too_few_replicas", "replicas", Fatal, Incident,
        "A shard has fewer replicas than weft waits for",
        "transactions are refused",
        "add replicas, or lower `transactions.wait_replicas`";
    UNCONFIRMED = "unconfirmed", "wait", Fatal, Incident,
        "A shard cannot confirm writes as required",
        "transactions are refused",
        "repair the replicas, grant +wait +waitaof, or wait for less; wait_fsync needs Redis 7.2 and `appendonly yes`";
    NO_FSYNC = "no_fsync", "wait", Fatal, Setup,
        "A shard does not sync its file in time",
        "waits end before it syncs, and transactions fail",
        "set `appendfsync always` and `no-appendfsync-on-rewrite no`";
    STRAYS = "strays", "strays", Fatal, Incident,
        "Keys are on the wrong shard",
        "clients do not find these keys",
        "see `weft check --shards`";
    UNHEALTHY = "unhealthy", "proxy", Fatal, Incident,
        "A shard does not serve this weft",
        "requests with its keys wait or fail",
        "see weft's log and the shard's SLOWLOG, and \"UNAVAILABLE\" in docs/operate/troubleshooting.md";
    NOT_READY = "not_ready", "proxy", Fatal, Incident,
        "This weft is not ready",
        "load balancers send it no clients",
        "see /readyz for the reason";
    TORN = "torn", "transactions", Warning, Incident,
        "Transactions are torn",
        "a shard has lost its part of each, and the other shards have theirs",
        "correct the keys that WEFT TXN LIST TORN names; they stay listed for seven days";
    UNVOUCHED = "unvouched", "transactions", Warning, Incident,
        "A shard may have lost parts of transactions",
        "weft cannot list them, because their records were deleted before the loss",
        "check what was written in the period that WEFT TXN LIST TORN names, or restore a backup";
    IN_DOUBT = "in_doubt", "transactions", Warning, Incident,
        "Transactions are in doubt",
        "their keys stay locked until they are resolved",
        "see WEFT TXN LIST PREPARED; bring back an unreachable shard, or run WEFT TXN RESOLVE";
    ERRORS = "errors", "proxy", Warning, Incident,
        "Valid requests fail",
        "the cause of these errors may have ended since",
        "look the error up in docs/operate/troubleshooting.md";
    MEMORY_LOW = "memory_low", "memory", Warning, Incident,
        "A shard is nearly out of memory",
        "at maxmemory it refuses writes, unless it can evict keys",
        "delete keys, raise maxmemory, or add shards";
    UNPROTECTED = "unprotected", "proxy", Warning, Incident,
        "No replica of a shard is in sync",
        "a failover may tear transactions",
        "see INFO replication at its primary";
    FUNCTIONS = "functions", "functions", Warning, Incident,
        "The shards have different function libraries",
        "FCALL fails or runs other code for the keys there, and FUNCTION LIST leaves the library out",
        "send FUNCTION LOAD REPLACE with the right version through weft, or FUNCTION DELETE";
    CLOCK_DRIFT = "clock_drift", "clock", Warning, Incident,
        "The clock of a shard is two seconds off",
        "a key that moves between shards may expire early or late",
        "set its clock and that of weft by NTP";
    LIVE_RESTORE_STOPPED = "live_restore_stopped", "restore", Warning, Incident,
        "A restore with --live has stopped",
        "only some keys are replaced, and its temporary keys keep taking memory",
        "run `weft restore --live` again";
    RESHARD_STOPPED = "reshard_stopped", "reshard", Warning, Incident,
        "The reshard has stopped",
        "no more keys move, their copies keep taking memory, and no other reshard, migration or restore can begin",
        "run `weft reshard --resume`, or `weft reshard --cancel`";
    MIGRATION_STOPPED = "migration_stopped", "migration", Warning, Incident,
        "The migration has stopped",
        "changes are no longer copied",
        "run `weft migrate --resume`";
    MIGRATION_BYPASSED = "migration_bypassed", "migration", Warning, Incident,
        "Clients have bypassed weft during the migration",
        "they wrote to the side that is not in use, and a switch discards these writes",
        "point them at weft; the log of `weft migrate` names them and the keys";
    MANY_CLIENTS = "many_clients", "proxy", Warning, Incident,
        "This weft is near its limit of clients",
        "at the limit it refuses new connections",
        "raise `limits.clients_max` and the limit of open files, or add wefts";
    CERTIFICATE_EXPIRES = "certificate_expires", "proxy", Warning, Incident,
        "A certificate expires within a week",
        "new TLS connections fail after that",
        "replace its files; weft loads them without a restart";
    CERTIFICATE_UNUSABLE = "certificate_unusable", "proxy", Warning, Incident,
        "New TLS files cannot be used",
        "weft keeps the previous ones, and would not start again",
        "see weft's log for the reason";
    ASSERTION = "assertion", "proxy", Warning, Incident,
        "A bug in weft has ended a request",
        "its transaction is recovered like that of a crashed weft",
        "please report the error from weft's log";
    PIPELINE_ORDER = "pipeline_order", "proxy", Warning, Setup,
        "Keeping the order of pipelines loads the shards",
        "locking and unlocking add several commands at the shards to each of them",
        "if clients await a reply wherever order matters, set `pipeline_order` to none; see docs/use/pipelines.md";
    RESHARD_PAUSED = "reshard_paused", "reshard", Warning, Setup,
        "The reshard is paused",
        "no more keys move, their copies keep taking memory, and no other reshard, migration or restore can begin",
        "run `weft reshard --resume`, or `weft reshard --cancel`";
    NO_REPLICA = "no_replica", "replicas", Warning, Setup,
        "A shard has no replica",
        "while it is down, its keys are unavailable, and its unfinished transactions keep all of their locks",
        "add one; see docs/operate/failover.md";
    NO_AOF = "no_aof", "persistence", Warning, Setup,
        "A shard has no append-only file",
        "a restart loses its recent writes, including its part of committed transactions",
        "set `appendonly yes`; see docs/use/guarantees.md";
    EVICTION = "eviction", "eviction", Warning, Setup,
        "A shard may evict any key",
        "transactions over shards may only read, or only set, expire and delete",
        "none for a cache; otherwise use noeviction or volatile-*";
    EVICTABLE_LOCKS = "evictable_locks", "eviction", Warning, Setup,
        "A shard may evict locks",
        "a full server may evict the locks of a transaction, which can then lose a part",
        "none for a cache; otherwise use noeviction or volatile-*";
    MAXCLIENTS = "maxclients", "maxclients", Warning, Setup,
        "A shard has few connections left",
        "each client that watches needs one more, and may get UNAVAILABLE",
        "raise maxclients; see docs/operate/sizing.md";
    OUTPUT_LIMIT = "output_limit", "output", Warning, Setup,
        "A shard limits the size of replies",
        "weft keeps large replies apart from writes, which takes more connections and round trips",
        "set maxmemory-clients and client-output-buffer-limit to 0; `limits.client_output_bytes_max` limits each client of weft";
    OPTIONAL_RIGHTS = "optional_rights", "rights", Warning, Setup,
        "weft lacks a permission",
        "what needs them fails or takes longer; without WAIT, a failover can tear a transaction",
        "grant them and the keys ~__weft:*, or undo their rename-command; see \"Permissions on the shards\" in docs/reference/access.md";
    IO_THREADS = "io_threads", "wait", Warning, Setup,
        "I/O threads may delay replication",
        "each wait for its replicas, and so each transaction over shards, may take tens of milliseconds",
        "time SET and WAIT there; if they are slow, set `io-threads 1`";
    TCP_DELAY = "tcp_delay", "wait", Warning, Setup,
        "A shard delays replication",
        "each wait for its replicas, and so each transaction over shards, may take tens of milliseconds",
        "set repl-disable-tcp-nodelay to no, and let the replicas connect again";
    SLOW_FSYNC = "slow_fsync", "wait", Warning, Setup,
        "A shard syncs its file only once a second",
        "each transaction takes up to a second",
        "set `appendfsync always` and `no-appendfsync-on-rewrite no`";
    FSYNC_ON_REWRITE = "fsync_on_rewrite", "wait", Warning, Setup,
        "A shard does not sync its file during a rewrite",
        "transactions fail during a rewrite",
        "set `appendfsync always` and `no-appendfsync-on-rewrite no`";
    VERSIONS = "versions", "versions", Warning, Setup,
        "The shards have different versions",
        "a newer command fails at the older ones, and values may move between them as commands, which is slower than DUMP",
        "finish the upgrade";
    UNTESTED_VERSION = "untested_version", "untested", Warning, Setup,
        "A shard is newer than the servers that this weft was tested with",
        "its new commands and types may not work across shards, in a migration or in a backup",
        "upgrade weft, or try your application and a restore with this version first";
    COMMANDS = "commands", "commands", Warning, Setup,
        "The shards have different commands or modules",
        "such a command fails for its keys alone, and is left out of a transaction whose slot moves there before the commit",
        "give all servers the same version, modules, `rename-command` and rights";
    WRITERS = "writers", "writers", Warning, Setup,
        "Clients bypass weft",
        "they ignore the locks of transactions",
        "point them at weft; it can listen for cluster clients too";
    ENDPOINT = "endpoint", "undeclared", Warning, Setup,
        "A service restricts scripts to one slot",
        "each request of weft keeps to one slot, which is slower",
        "none is needed; docs/reference/services.md has the limits";
    NO_BACKUP = "no_backup", "backup", Warning, Setup,
        "A shard allows no backup",
        "`weft backup` is not possible",
        "allow CLIENT PAUSE and UNPAUSE where you can; otherwise use the servers' own snapshots, which `weft restore` reads";
    UNASKED = "unasked", "unasked", Warning, Setup,
        "A check could not run",
        "a fault there goes unseen",
        "check it by hand";
}
