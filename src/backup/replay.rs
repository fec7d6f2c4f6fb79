//! Finishes the pending transactions of a backup.
//!
//! The keys of one of their commands may be on several shards now. So the commands go through a proxy inside this process, which only the
//! same user can reach. A key that has expired since the cut is revived for them: INCR would otherwise make one that never expires.

use std::collections::{BTreeSet, HashMap};
use std::fs::Permissions;
use std::num::NonZeroUsize;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use tokio::sync::Notify;

use crate::command::{self, Handling};
use crate::config::{Config, Endpoint, UpstreamConfig};
use crate::copier::{Entry, Servers, Sink as _, Trial};
use crate::job::{say, unix_ms};
use crate::node_addr::NodeAddr;
use crate::resp::Value;
use crate::topology::introduce;

/// The pending commands of a backup, and their keys.
#[derive(Default)]
pub(super) struct Replay {
    commands: Vec<(u32, Vec<Bytes>)>,
    /// With its state at the cut, if it expires.
    keys: HashMap<(u32, Bytes), Option<Entry>>,
}

impl Replay {
    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn lock(&mut self, db: u32, key: Bytes) {
        self.keys.insert((db, key), None);
    }

    /// Adds the command `words`, and tells `trial` what it needs.
    pub(super) fn add(&mut self, db: u32, words: Vec<Bytes>, trial: &mut Trial) {
        trial.databases.insert(db);
        restored(&words, 0).inspect(|(entry, _)| trial.note(db, entry));
        self.commands.push((db, words));
    }

    /// Notes the state of a key of the backup.
    pub(super) fn note(&mut self, db: u32, entry: &Entry) {
        if let Some(state) = self.keys.get_mut(&(db, entry.key.clone())) {
            *state = (entry.expiry > 0).then(|| entry.clone());
        }
    }

    /// Fails if a server of `target` says that it lacks one of the commands.
    pub(super) async fn judge(&self, target: &mut Servers) -> Result<()> {
        for name in BTreeSet::from_iter(self.commands.iter().map(|(_, words)| &words[0])) {
            let rows = target.each(async |_, server| server.call(&[&b"COMMAND"[..], b"INFO", name]).await).await.unwrap_or_default();
            let is_lacking = rows.iter().any(|row| matches!(row.items(), Some([Value::Null])));
            ensure!(!is_lacking, "a transaction of the backup needs {}, which these servers lack", name.escape_ascii());
        }
        Ok(())
    }

    /// Runs the commands at `target`, the shards of `config`, as of the cut at `time`.
    pub(super) async fn run(self, config: &Config, target: &mut Servers, time: u64) -> Result<()> {
        if self.commands.is_empty() {
            return Ok(());
        }
        let (soon, mut revived) = (unix_ms() + MARGIN_MS, HashMap::new());
        for ((db, _), entry) in &self.keys {
            if let Some(entry) = entry.as_ref().filter(|entry| (time..soon).contains(&entry.expiry)) {
                let expiry = entry.expiry - time + soon;
                revived.insert(expiry as i64, entry.expiry.to_string());
                target.put(*db, vec![Entry { expiry, ..entry.clone() }]).await?;
            }
        }
        through_proxy(config, async |proxy| self.send(proxy, target, time).await).await?;
        // An expiry may have moved with its value, as by RENAME.
        for (db, key) in self.keys.keys().filter(|_| !revived.is_empty()) {
            if let Some(expiry) = target.call(*db, &[b"PEXPIRETIME", key]).await?.integer().and_then(|expiry| revived.get(&expiry)) {
                target.call(*db, &[b"PEXPIREAT", key, expiry.as_bytes()]).await?;
            }
        }
        Ok(())
    }

    async fn send(&self, proxy: &mut MultiplexedConnection, target: &mut Servers, time: u64) -> Result<()> {
        for (db, words) in &self.commands {
            redis::cmd("SELECT").arg(db).exec_async(proxy).await?;
            if let Some((entry, replaces)) = restored(words, time) {
                // This also waits for the commands before.
                if !redis::cmd("EXISTS").arg(&entry.key[..]).query_async::<bool>(proxy).await? || replaces {
                    target.put(*db, vec![entry]).await?;
                }
                continue;
            }
            let mut command = redis::Cmd::new();
            words.iter().for_each(|word| _ = command.arg(&word[..]));
            let may_block = command::named(&words[0].to_ascii_lowercase()).is_some_and(|spec| spec.handling == Handling::Blocking);
            if may_block {
                redis::cmd("MULTI").exec_async(proxy).await?;
                std::mem::replace(&mut command, redis::cmd("EXEC")).exec_async(proxy).await?;
            }
            if let Err(error) = command.exec_async(proxy).await {
                let told = format!("the pending {} answers {}", words[0].escape_ascii(), error.to_string().escape_debug());
                ensure!(error.code().is_some_and(|code| !UNAPPLIED.split(' ').any(|prefix| code.starts_with(prefix))), told);
                say(&format!("warning: {told}, as a command in a transaction may"));
            }
        }
        Ok(())
    }
}

/// What `words` writes at `time` if it is a RESTORE, and whether it replaces a key. The target may need commands for its DUMP.
fn restored(words: &[Bytes], time: u64) -> Option<(Entry, bool)> {
    let [name, key, ttl, dump, options @ ..] = words else { return None };
    let has = |option: &str| options.iter().any(|word| word.eq_ignore_ascii_case(option.as_bytes()));
    let ttl: u64 = str::from_utf8(ttl).ok().filter(|_| name.eq_ignore_ascii_case(b"RESTORE"))?.parse().ok()?;
    let expiry = if ttl == 0 || has("ABSTTL") { ttl } else { ttl.saturating_add(time) };
    // A client may have sent anything as a DUMP.
    let (body, checksum) = dump.split_last_chunk()?;
    let is_intact = crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(body).to_le_bytes() == *checksum;
    is_intact.then(|| (Entry { expiry, dump: dump.clone(), ..Entry::absent(key.clone()) }, has("REPLACE")))
}

/// Does `work` through a proxy before the shards of `config`. Returns when that has finished its transactions.
async fn through_proxy(config: &Config, work: impl AsyncFnOnce(&mut MultiplexedConnection) -> Result<()>) -> Result<()> {
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().context("cannot make a temporary folder")?;
    let path = std::path::absolute(folder.path().join("weft"))?.display().to_string();
    let address = NodeAddr::socket(&path).context("the path of the temporary folder is too long for a socket; set TMPDIR")?;
    let mut own = Config { upstream: config.upstream.clone(), ..Config::with_topology(config.topology.clone()) };
    (own.listen.endpoints, own.listen.workers) = (vec![Endpoint::Unix(path)], Some(NonZeroUsize::MIN));
    (own.transactions.allow_eviction, own.transactions.compute_bytes_max) = (true, COMPUTE_BYTES_MAX);
    let (stop, patient) = (Notify::new(), UpstreamConfig { reply_timeout: Duration::from_millis(MARGIN_MS), ..UpstreamConfig::default() });
    let client = async {
        let mut proxy = None;
        for _ in 0..STARTS_MAX {
            proxy = introduce(&patient, &address).await.ok();
            if proxy.is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let worked = match proxy {
            Some((mut proxy, _)) => work(&mut proxy).await,
            None => Err(anyhow!("the shards do not answer")),
        };
        stop.notify_one();
        Ok(worked)
    };
    tokio::try_join!(crate::server::serve_within(own, &stop), client)?.1
}

/// The beginnings of errors that come from the servers' state, and not from the command.
const UNAPPLIED: &str =
    "TXN UNAVAILABLE UNKNOWN LOCKWAIT EXECABORT CROSS OOM NOPERM NOREPLICAS MISCONF READONLY LOADING CLUSTERDOWN TRYAGAIN";

/// The commands take less than this.
const MARGIN_MS: u64 = 600_000;

/// At one shard the commands had no such limit.
const COMPUTE_BYTES_MAX: usize = 1 << 30;

/// How often the proxy is asked whether it has started.
const STARTS_MAX: usize = 3000;
