//! The configuration: typed, complete and valid by construction.
//!
//! [`Config::load`] reads `proxy.yaml` before any port is bound. Every configuration that it returns can be served: every limit is in its
//! range, every address is well-formed, every slot has exactly one shard. An error names the file, line, key and remedy. Each layer gets
//! its own small struct and never looks anything up.
//!
//! This file is the only place for defaults. `proxy.yaml` at the top of the repository documents them, and a test keeps it
//! equal.

mod endpoint;
mod error;
mod expansion;
mod import;
mod log;
mod options;
mod overlap;
mod overrides;
mod raw;
mod read;
mod renewal;
mod replicas;
mod running;
mod secret;
mod section;
mod shards;
mod show;
mod sidecar;
mod slots;
mod text;
mod tls;
mod value;
pub mod variables;

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

pub use endpoint::{Endpoint, socket_address};
pub use error::ConfigError;
pub use import::import;
pub use log::{LogConfig, LogFormat, LogLevel};
pub use options::Options;
pub use overrides::{Override, Overrides};
pub use renewal::Renewal;
pub use replicas::{ReadFrom, ReplicaConfig};
pub use running::{Current, Reloaded, Running};
pub use secret::{Credentials, Login, Secret};
use serde::Deserialize;
pub use shards::{SentinelConfig, StaticConfig, StaticShard};
pub use sidecar::{Sidecar, UPSTREAM_VARIABLE};

use self::raw::{RawMultiKey, RawOverride};
use self::section::section;
use self::value::{CountOrAuto, Loose, Millis, Size, Text};
use crate::encoding;
use crate::node_addr::NodeAddr;
use crate::tls::{ClientTls, ServerTls};

/// All settings of weft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Where clients connect and how they are admitted.
    pub listen: ListenConfig,
    /// Where metrics and probes are served, if anywhere.
    pub admin: Option<SocketAddr>,
    /// The unix socket through which the next weft takes over the listening sockets, if any.
    pub hand_over: Option<String>,
    /// How long weft serves on, unready, after the signal to stop.
    pub shutdown_delay: Duration,
    /// How far plain commands respect transactions.
    pub isolation: Isolation,
    /// Which requests of one connection take effect in their order.
    pub pipeline_order: PipelineOrder,
    /// Reading from replicas.
    pub replicas: ReplicaConfig,
    /// The shards, or where to learn of them.
    pub topology: TopologyConfig,
    /// Connections to the shards.
    pub upstream: UpstreamConfig,
    /// Transactions: lease, waits and limits.
    pub transactions: TransactionConfig,
    /// The search for abandoned transactions.
    pub sweep: SweepConfig,
    /// The limits for clients.
    pub limits: LimitsConfig,
    /// What is logged, and how.
    pub log: LogConfig,
    /// The shards end with this process, so nobody needs their data to last. No file sets this.
    pub has_temporary_shards: bool,
    /// The options that have replaced settings of the file. A reload applies them again.
    pub options: Options,
}

impl Config {
    /// The defaults, with `topology`, which has none.
    pub fn with_topology(topology: TopologyConfig) -> Self {
        Self {
            listen: ListenConfig::default(),
            admin: None,
            hand_over: None,
            shutdown_delay: Duration::ZERO,
            isolation: Isolation::Strict,
            pipeline_order: PipelineOrder::All,
            replicas: ReplicaConfig::default(),
            topology,
            upstream: UpstreamConfig::default(),
            transactions: TransactionConfig::default(),
            sweep: SweepConfig::default(),
            limits: LimitsConfig::default(),
            log: LogConfig::default(),
            has_temporary_shards: false,
            options: Options::default(),
        }
    }

    /// Reads and checks the file at `path`, and the password files it names.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::load_with(path, &Options::default())
    }

    /// Like [`load`](Self::load), but `options` replace their settings.
    pub fn load_with(path: &Path, options: &Options) -> Result<Self, ConfigError> {
        let name = path.display().to_string();
        let bytes = std::fs::read(path).map_err(|error| ConfigError::unreadable(&name, &error))?;
        let text =
            encoding::decode(&bytes).map_err(|(line, (problem, remedy))| ConfigError::new(&name, Some(line), "", problem, remedy))?;
        read::config(&text, &name, options)
    }

    /// An error about the static shard `name` of this configuration, which was read from `path`.
    pub fn error_at_shard(&self, path: &Path, name: &str, problem: String, remedy: String) -> ConfigError {
        let shards = if let TopologyConfig::Static(fixed) = &self.topology { &fixed.shards[..] } else { &[] };
        let index = shards.iter().position(|shard| shard.name == name).map(|index| format!("[{index}]"));
        let key = format!("topology.static.shards{}", index.unwrap_or_default());
        error_at(path, &key, problem, remedy)
    }

    /// Refuses passwords in `upstream.overrides` that would protect nothing. No single one of them can stand for weft's own password.
    pub fn check_login(&self, path: &Path) -> Result<(), ConfigError> {
        let has_chosen = self.listen.allows_anonymous || !self.listen.credentials.is_none() || self.listen.acl_file.is_some();
        if has_chosen || !self.upstream.credentials.is_none() || !self.upstream.has_password() {
            return Ok(());
        }
        let problem = "these servers need a password, but weft's clients would need none";
        let remedy = "set `password` for the clients, or `allow_anonymous: true`";
        Err(error_at(path, "upstream.overrides", problem.into(), remedy.into()))
    }

    /// The [warning](Secret::warning) about each password that has one, with the name of its setting.
    pub fn password_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut check = |section: &str, credentials: &Credentials| {
            let Some(Login { password, .. }) = credentials.login() else { return };
            let key = if password.is_from_file() { "password_file" } else { "password" };
            warnings.extend(password.warning().map(|warning| format!("`{section}{key}`: {warning}")));
        };
        check("", &self.listen.credentials);
        check("upstream.", &self.upstream.credentials);
        for (at, entry) in self.upstream.overrides.all().iter().enumerate() {
            check(&overrides::section(at), &entry.credentials);
        }
        for (shard, sentinel) in self.topology.sentinels() {
            check(&format!("topology.static.shards[{shard}].sentinel."), &sentinel.credentials);
        }
        warnings
    }

    /// Parses and checks `text`. Errors call the file `name`.
    pub fn parse(text: &str, name: &str) -> Result<Self, ConfigError> {
        read::config(text, name, &Options::default())
    }
}

/// An error about `key` in the file at `path`.
fn error_at(path: &Path, key: &str, problem: String, remedy: String) -> ConfigError {
    let line = std::fs::read(path).ok().and_then(|bytes| raw::line_of(&encoding::decode(&bytes).ok()?, key));
    ConfigError::new(&path.display().to_string(), line, key, problem, remedy)
}

/// Where clients connect and how they are admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenConfig {
    /// Where clients connect, at least one. Only this machine reaches them unless there is a password.
    pub endpoints: Vec<Endpoint>,
    /// The address that clients of `cluster:` endpoints are told. Without it, the one that each has connected to.
    pub cluster_announce: Option<NodeAddr>,
    /// The certificate for endpoints that speak TLS. `None` only if none does.
    pub tls: Option<ServerTls>,
    /// What clients send with `AUTH`. Without a password, `acl_file` or the shards decide whether they have to.
    pub credentials: Credentials,
    /// Whether clients need no password although the shards need one.
    pub allows_anonymous: bool,
    /// The file of the clients' users and their rights. Without it, there is the default user, until a client adds others.
    pub acl_file: Option<PathBuf>,
    /// Worker threads; `None` is one for each core.
    pub workers: Option<NonZeroUsize>,
    /// How clients are spread over them.
    pub spread: Spread,
}

impl ListenConfig {
    /// Whether only this machine reaches weft.
    pub fn is_local(&self) -> bool {
        self.endpoints.iter().all(Endpoint::is_local)
    }

    /// Whether `acl_file` must keep other machines out where there is no `password`.
    pub fn is_guarded_by_users(&self) -> bool {
        self.acl_file.is_some() && !self.is_local()
    }

    /// The first TCP port with or without TLS; 0 if there is none.
    pub fn port(&self, is_tls: bool) -> u16 {
        self.endpoints.iter().filter(|endpoint| endpoint.is_tls() == is_tls).find_map(Endpoint::port).unwrap_or(0)
    }

    /// The addresses and names without their ports, as Redis's `bind`.
    pub fn hosts(&self) -> String {
        self.endpoints.iter().filter_map(Endpoint::host).collect::<Vec<_>>().join(" ")
    }

    /// All endpoints, for a log line.
    pub fn names(&self) -> String {
        self.endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// How many worker threads to start on this machine.
    pub fn worker_count(&self) -> NonZeroUsize {
        self.workers.or_else(|| thread::available_parallelism().ok()).unwrap_or(NonZeroUsize::MIN)
    }
}

impl Default for ListenConfig {
    fn default() -> Self {
        // One port above Redis's own, so that both run on one machine. Loopback, because there is no password by default.
        let endpoint = Endpoint::Ip((Ipv4Addr::LOCALHOST, 6380).into());
        Self {
            endpoints: vec![endpoint],
            cluster_announce: None,
            tls: None,
            credentials: Credentials::default(),
            allows_anonymous: false,
            acl_file: None,
            workers: None,
            spread: Spread::Packed,
        }
    }
}

/// How clients are spread over the workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Spread {
    /// Over as few as can serve them; clients move between workers.
    Packed,
    /// As the kernel spreads connections; clients stay at their worker.
    Even,
}

/// How far plain commands respect transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// Plain commands respect locks: every history is strictly serializable.
    Strict,
    /// Plain commands ignore locks: they may see a part of a transaction.
    Relaxed,
}

/// Which requests of one connection take effect in their order. Those with a common key always do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PipelineOrder {
    /// All, as at one server.
    All,
    /// No others, as with a cluster's client.
    None,
}

/// The shards, or where to learn of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopologyConfig {
    /// A Redis Cluster, which reports where its slots are.
    Cluster(ClusterConfig),
    /// Independent servers, over which weft divides the slots.
    Static(StaticConfig),
}

impl TopologyConfig {
    /// How long an idle weft may go without asking its shards anything.
    pub fn refresh_interval(&self) -> Duration {
        if let Self::Cluster(cluster) = self { cluster.refresh_interval } else { ClusterConfig::REFRESH_INTERVAL }
    }
}

/// How to find a Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Nodes to ask first, at least one.
    pub seeds: Vec<NodeAddr>,
    /// How often the cluster is asked if nothing hints at a change.
    pub refresh_interval: Duration,
    /// How many databases SELECT offers.
    pub databases: u16,
}

impl ClusterConfig {
    /// The cluster of `seeds`, with the defaults.
    pub fn of(seeds: Vec<NodeAddr>) -> Self {
        Self { seeds, refresh_interval: Self::REFRESH_INTERVAL, databases: 1 }
    }

    /// The default refresh interval. Redirects trigger a refresh at once; the interval only bounds how long an unnoticed change lasts.
    pub const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
}

section! {
    /// Connections to the shards.
    pub struct UpstreamConfig, from RawUpstream at "upstream";
    other_fields {
        /// What weft authenticates with. Without a password it sends no `AUTH`.
        credentials: Credentials = Credentials::default();
        /// How to speak TLS to the shards; `None` if weft does not.
        tls: Option<ClientTls> = None;
        /// The servers for which these two differ. [`at`](Self::at) applies them.
        overrides: Overrides = Overrides::default();
        /// Whether to use shards whose restore is not complete. Only `weft restore` does; no file says so.
        passes_seal: bool = false;
        /// The ID under which the control plane's connections show at the shards. Only a weft that serves has one; no file says so.
        proxy_id: Option<u64> = None;
    }
    keys_before {
        username: Text;
        password: Secret;
        password_file: Text;
        tls: Loose<bool>;
        tls_ca_cert_file: Text;
        tls_cert_file: Text;
        tls_key_file: Text;
        tls_server_name: Text;
        overrides: Vec<RawOverride>;
    }
    plain {
        /// How long a connection may take to be established, including its handshake.
        // A server in the same network answers within milliseconds. A lost SYN is sent again after a second.
        connect_timeout: Duration = Duration::from_secs(1), from connect_timeout_ms in 10..=60_000;
        /// How long the addresses of a name are used without a new lookup, unless a connection fails or clients use a static shard there.
        // A third of the TTL that Kubernetes gives.
        dns_refresh: Duration = Duration::from_secs(10), from dns_refresh_ms in 0..=3_600_000;
        /// How long a reply may take before the connection is given up. Blocking commands never wait at a shard, so none is exempt.
        // Redis's own busy-reply-threshold. A server on which a script runs longer answers BUSY.
        reply_timeout: Duration = Duration::from_secs(5), from reply_timeout_ms in 10..=600_000;
        /// How long a connection may go unused before it is closed.
        // Long enough that clients which pause seldom pay for a handshake.
        idle_timeout: Duration = Duration::from_secs(30), from idle_timeout_ms in 100..=86_400_000;
        /// Leased connections (native batches, users' scripts) of one worker to one shard. Those of clients that watch keys do not count.
        // Far above what transactions hold at once, far below a server's maxclients of 10000 with many workers.
        leased_connections_max: usize = 64, from leased_connections_max in 1..=10_000;
        /// Bytes of requests that wait to be sent on one connection. Above it, sessions wait.
        // Enough for one batch of large values. A shard that falls further behind must slow its clients down.
        pending_bytes_max: usize as Size = 64 * MIB, from pending_bytes_max in 64 * KIB..=4096 * MIB;
    }
}

section! {
    /// Transactions: lease, waits and limits.
    pub struct TransactionConfig, from RawTransactions at "transactions";
    other_fields {
        /// What happens to a command whose keys are on several participants.
        multi_key: MultiKeys = MultiKeys::all(MultiKey::Atomic);
        /// What a transaction waits for before its client gets the committed result.
        wait: WaitConfig = WaitConfig::default();
    }
    plain {
        /// The age at which others resolve a transaction instead of waiting for it. Safety never depends on it.
        // Two round trips take milliseconds. Two seconds without an end mean that the coordinator died.
        lease: Duration = Duration::from_secs(2), from lease_ms in 100..=60_000;
        /// How long a command waits for a lock before it fails with nothing applied.
        // Longer than the lease, so that a waiting command outlives a dead owner's lease and resolves it.
        lock_wait_timeout: Duration = Duration::from_secs(5), from lock_wait_timeout_ms in 10..=600_000;
        /// How long a client waits for an outcome that is undecided or undelivered.
        // A failover takes a few seconds. Clients themselves give up at about this time.
        patience: Duration = Duration::from_secs(10), from patience_ms in 100..=600_000;
        /// Commands queued after one MULTI.
        // Redis has no limit but memory. Clients' pipelines stay far below.
        queue_commands_max: usize = 32 * MIB, from queue_commands_max in 1..=32 * MIB;
        /// Bytes queued after one MULTI.
        // Half of the largest value that Redis accepts, because a batch is sent as one script call.
        queue_bytes_max: usize as Size = 256 * MIB, from queue_bytes_max in KIB..=512 * MIB;
        /// Keys watched by one session.
        watch_keys_max: usize = 65536, from watch_keys_max in 1..=1024 * KIB;
        /// How long a client that watches a key goes first before others that contend for it; zero switches that off.
        // A loop of WATCH, reads and EXEC takes a few milliseconds. A client that pauses in between delays others by no more than this.
        watch_turn: Duration = Duration::from_millis(50), from watch_turn_ms in 0..=60_000;
        /// Run cross-shard transactions although a shard's `allkeys-*` policy may evict their records and locks.
        // If the server evicts a record or lock, a committed transaction may be undone in part. So this needs an explicit setting.
        allow_eviction: bool = false, from allow_eviction in ..;
        /// Bytes of replies kept with a committed record, for a coordinator that missed them. Larger replies are not kept.
        // Replies of writes are short. Keeping larger ones would cost memory for a rare case.
        kept_reply_bytes_max: usize as Size = 64 * KIB, from kept_reply_bytes_max in 0..=64 * MIB;
        /// Bytes of values that a command over several participants may move to the shard that computes it.
        // Meanwhile the values are in memory at both shards and in weft. This many keep a shard busy for a second.
        compute_bytes_max: usize as Size = 64 * MIB, from compute_bytes_max in KIB..=512 * MIB;
        /// How many undeclared keys of a script weft finds by running it again. With more, the script fails.
        // A run finds many undeclared keys at once, which the next run has. compute_bytes_max bounds their bytes.
        undeclared_keys_max: usize = 100_000, from undeclared_keys_max in 0..=MIB;
    }
    keys_after {
        multi_key: RawMultiKey;
        wait_replicas: Loose<CountOrAuto>;
        wait_lag_ms: Loose<Millis>;
        wait_fsync: Loose<WaitFsync>;
        wait_timeout_ms: Loose<Millis>;
    }
}

impl TransactionConfig {
    /// How late a commit can come while its client still waits. A key with less time to live may expire under the transaction's lock.
    pub fn latest_commit(&self) -> Duration {
        self.lock_wait_timeout + self.patience
    }
}

/// What happens to a command whose keys are on several participants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MultiKey {
    /// It is atomic and isolated, as on one server.
    Atomic,
    /// Each shard gets its part in one round trip; without atomicity.
    Split,
    /// It is refused with `CROSSSLOT`, as by Redis Cluster.
    Reject,
}

/// What happens to each class of such commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MultiKeys {
    /// MGET, EXISTS, TOUCH, XREAD.
    pub reads: MultiKey,
    /// MSET; MSETNX cannot be split.
    pub writes: MultiKey,
    /// DEL, UNLINK.
    pub deletes: MultiKey,
    /// Commands that need values of one shard at another: RENAME, LMOVE, SUNION, SORT by patterns … They cannot be split.
    pub computed: MultiKey,
    /// The users' scripts, which cannot be split either.
    pub scripts: MultiKey,
}

impl MultiKeys {
    /// The same for all classes. Classes that cannot be split stay atomic.
    pub fn all(what: MultiKey) -> Self {
        let whole = if what == MultiKey::Split { MultiKey::Atomic } else { what };
        Self { reads: what, writes: what, deletes: what, computed: whole, scripts: whole }
    }
}

/// What a transaction waits for at each of its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitConfig {
    /// How many replicas must have it. `None`: those that are in sync, for a transaction over shards.
    pub replicas: Option<u16>,
    /// A replica that takes longer is no longer in sync.
    pub lag: Duration,
    /// Which servers must have it in the append-only file, with that file on disk.
    pub fsync: WaitFsync,
    /// How long that may take.
    pub timeout: Duration,
}

impl WaitConfig {
    /// Whether every transaction requires replicas or files, and fails without them.
    #[inline]
    pub fn is_required(&self) -> bool {
        self.replicas > Some(0) || self.fsync != WaitFsync::None
    }

    /// Whether a transaction over shards waits for the replicas that are in sync.
    pub fn is_auto(&self) -> bool {
        self.replicas.is_none()
    }
}

impl Default for WaitConfig {
    fn default() -> Self {
        // Replicas in one network answer within milliseconds. A disk with `appendfsync everysec`
        // takes a second or a little more. The time is also below the lease, so that a waiting coordinator is not taken for dead.
        Self { replicas: None, lag: Duration::from_millis(500), fsync: WaitFsync::None, timeout: Duration::from_millis(1500) }
    }
}

/// Which servers must have a transaction on disk before it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WaitFsync {
    /// None.
    None,
    /// The primary.
    Primary,
    /// The primary, and the replicas that the transaction waits for.
    All,
}

section! {
    /// The search for abandoned transactions, and the ages at which their records are resolved and deleted.
    pub struct SweepConfig, from RawSweep at "sweep";
    plain {
        /// The mean pause between two rounds over the shards.
        // The sweeper's findings are rare and not urgent.
        interval: Duration = Duration::from_secs(60), from interval_ms in 100..=86_400_000;
        /// The age at which a prepared record is resolved although no command has met its locks.
        // Many leases. A command that needs the keys has resolved the transaction long before.
        prepared_age: Duration = Duration::from_secs(60), from prepared_age_ms in 100..=86_400_000;
        /// The age at which a committed record is deleted that its coordinator has not deleted.
        // Both are well above ten minutes, after which a coordinator no longer trusts a missing record. Committed records are few. They
        // remain only if their coordinator died within seconds of the commit, or if they were applied again.
        committed_age: Duration = Duration::from_secs(3600), from committed_age_ms in 100..=86_400_000;
        /// The age at which the tombstone of an aborted transaction is deleted.
        aborted_age: Duration = Duration::from_secs(1800), from aborted_age_ms in 100..=86_400_000;
    }
}

section! {
    /// The limits for clients.
    pub struct LimitsConfig, from RawLimits at "limits";
    plain {
        /// Clients connected at once, to all workers together.
        // Redis's maxclients.
        clients_max: usize = 10_000, from clients_max in 1..=1024 * KIB;
        /// One argument of a request.
        // Redis's proto-max-bulk-len.
        bulk_bytes_max: usize as Size = 512 * MIB, from bulk_bytes_max in KIB..=512 * MIB;
        /// One inline request, or one line of a request's frame.
        // Redis's PROTO_INLINE_MAX_SIZE.
        inline_bytes_max: usize as Size = 64 * KIB, from inline_bytes_max in KIB..=MIB;
        /// Bytes of one request, complete or not. Above it the client is disconnected.
        // Redis's client-query-buffer-limit.
        client_query_bytes_max: usize as Size = 1024 * MIB, from client_query_bytes_max in MIB..=4096 * MIB;
        /// Bytes of replies that a client has not read yet. Above it the client is disconnected.
        // Redis has none for normal clients; this is its hard limit for replicas.
        client_output_bytes_max: usize as Size = 256 * MIB, from client_output_bytes_max in 64 * KIB..=65536 * MIB;
        /// Pipelined commands of one client in flight. Above it weft stops reading from the client.
        // More commands in flight do not make a connection faster. The rest waits in the socket.
        client_pending_commands_max: usize = 1024, from client_pending_commands_max in 1..=1024 * KIB;
        /// Bytes of requests and replies of all clients together, plus a little for each client. Above it weft does not read large
        /// requests. 0 means the default. A quarter of the memory that the process may use caps either.
        // A container has less than the machine; see `crates/proxy/src/server/allowance.rs`.
        clients_bytes_max: usize as Size = 0, from clients_bytes_max in MIB..=1024 * 1024 * MIB;
        /// How long a client may stay silent; `None` means for ever.
        // Redis's timeout.
        client_idle_timeout: Option<Duration> = None, from client_idle_timeout_ms in 1000..=86_400_000;
        /// How long a client may be silent before the kernel checks whether it still exists; `None` means that it never does.
        // Redis's tcp-keepalive is five minutes. For that time a vanished client would keep resources that others wait for.
        client_keepalive: Option<Duration> = Some(Duration::from_secs(60)), from client_keepalive_ms in 1000..=86_400_000;
        /// Keys whose changes are reported to clients that cache them. Above it some are reported as changed although they are not.
        // Redis's tracking-table-max-keys.
        tracked_keys_max: usize = 1_000_000, from tracked_keys_max in 1..=1024 * MIB;
        /// Entries of ACL LOG.
        // Redis's acllog-max-len.
        acl_log_entries_max: usize = 128, from acl_log_entries_max in 0..=100_000;
    }
}

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

#[cfg(test)]
mod tests;
