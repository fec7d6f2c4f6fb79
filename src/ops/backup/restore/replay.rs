//! Finishes the pending transactions of a backup.
//!
//! The keys of one of their commands may be on several shards now. So the commands go through a proxy inside this process, which only the
//! same user can reach. They run under a [`Shift`]: INCR of a key that has expired since the cut would otherwise make one that never expires.

use std::collections::{BTreeSet, HashMap};
use std::fs::Permissions;
use std::num::NonZeroUsize;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use tokio::sync::Notify;

use super::shift::Shift;
use crate::command::{self, Handling};
use crate::config::{Config, Endpoint, UpstreamConfig};
use crate::node_addr::NodeAddr;
use crate::ops::copier::{Entry, Servers, Sink as _, Trial};
use crate::ops::job::{say, unix_ms};
use crate::resp::{Request, Value};
use crate::topology::introduce;

/// The pending commands of a backup, and their keys.
#[derive(Default)]
pub(super) struct Replay {
    commands: Vec<(u32, Vec<Bytes>)>,
    /// With its state at the cut, if it or a field of it expires.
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
            *state = (entry.expiry > 0 || has_expiring_fields(entry)).then(|| entry.clone());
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
        let mut shift = Shift::new(time, unix_ms() + MARGIN_MS);
        for ((db, _), entry) in self.keys.iter().filter_map(|(name, entry)| Some((name, entry.clone()?))) {
            put_shifted(target, *db, entry, &mut shift).await?;
        }
        through_proxy(config, async |proxy| self.send(proxy, target, &mut shift).await).await?;
        // An expiry may have moved with its value, as by RENAME.
        for (db, key) in self.keys.keys() {
            let entry = target.read(*db, &mut vec![key.clone()]).await?.pop().unwrap_or_default();
            let of_fields = if has_expiring_fields(&entry) { entry.commands(true) } else { Vec::new() };
            let of_key = vec!["PEXPIREAT".into(), key.clone(), entry.expiry.to_string().into()];
            let back = of_fields.into_iter().filter(|words| words[0] == "HPEXPIREAT").chain([of_key]).filter_map(|mut words| {
                words[2] = shift.back(str::from_utf8(&words[2]).ok()?.parse().ok()?)?;
                Some(Request::new(&words))
            });
            target.ask(*db, vec![(target.owner(key)?, back.collect())]).await?;
        }
        Ok(())
    }

    async fn send(&self, proxy: &mut MultiplexedConnection, target: &mut Servers, shift: &mut Shift) -> Result<()> {
        for (db, words) in &self.commands {
            redis::cmd("SELECT").arg(db).exec_async(proxy).await?;
            if let Some((entry, replaces)) = restored(words, shift.cut) {
                // This also waits for the commands before.
                if !redis::cmd("EXISTS").arg(&entry.key[..]).query_async::<bool>(proxy).await? || replaces {
                    put_shifted(target, *db, entry, shift).await?;
                }
                continue;
            }
            let mut command = redis::Cmd::new();
            shift.command(words).iter().for_each(|word| _ = command.arg(&word[..]));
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

/// Writes `entry` with its expiries moved forward.
async fn put_shifted(target: &mut Servers, db: u32, entry: Entry, shift: &mut Shift) -> Result<()> {
    if !has_expiring_fields(&entry) {
        return target.put(db, vec![Entry { expiry: shift.forward(entry.expiry), ..entry }]).await;
    }
    let commands = entry.commands(true).iter().map(|words| Request::new(&shift.command(words))).collect();
    target.ask(db, vec![(target.owner(&entry.key)?, commands)]).await.map(drop)
}

fn has_expiring_fields(entry: &Entry) -> bool {
    entry.format().is_some_and(|format| format.has_expiring_fields())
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
