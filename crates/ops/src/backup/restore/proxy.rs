//! A proxy inside this process, which only the same user can reach. It keeps to locks and crosses shards as any weft does.

use std::fs::Permissions;
use std::num::NonZeroUsize;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use futures::future::{LocalBoxFuture, try_join_all};
use redis::aio::MultiplexedConnection;
use tempfile::TempDir;
use tokio::sync::Notify;
use weft_settings::config::{Config, Endpoint, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::introduce;
use weft_shards::topology::layout::key_text;

use crate::copier::{Entry, is_refusal_of_dump};
use crate::job::PATIENCE;

/// Runs a proxy with the given settings until it is notified. The program supplies it, so this crate does not depend on the client side.
pub type Serve = fn(Config, &Notify) -> LocalBoxFuture<'_, Result<()>>;

/// Where the proxy listens.
pub(super) struct Socket {
    path: String,
    address: NodeAddr,
    _folder: TempDir,
}

impl Socket {
    /// Makes a private folder for it, which goes when this is dropped.
    pub(super) fn reserve() -> Result<Self> {
        let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let folder = folder.context("cannot make a temporary folder; set TMPDIR")?;
        let path = std::path::absolute(folder.path().join("weft"))?.display().to_string();
        let address = NodeAddr::socket(&path).context("the path of the temporary folder is too long for a socket; set TMPDIR")?;
        Ok(Self { path, address, _folder: folder })
    }
}

/// Does `work` through a proxy before the shards of `config`. Returns when that has finished its transactions.
pub(super) async fn through<T>(
    serve: Serve,
    config: &Config,
    work: impl AsyncFnOnce(&mut MultiplexedConnection) -> Result<T>,
) -> Result<T> {
    let mut own = Config { upstream: config.upstream.clone(), ..Config::with_topology(config.topology.clone()) };
    own.transactions.wait = config.transactions.wait;
    own.transactions.lock_wait_timeout = own.transactions.lock_wait_timeout.max(config.transactions.lock_wait_timeout);
    (own.transactions.allow_eviction, own.transactions.compute_bytes_max) = (true, COMPUTE_BYTES_MAX);
    beside(serve, own, async |_, proxy| work(proxy).await).await
}

/// Does `work` while a proxy with the settings `own` serves. `work` gets its address, and a connection to it.
pub(crate) async fn beside<T>(
    serve: Serve,
    mut own: Config,
    work: impl AsyncFnOnce(&NodeAddr, &mut MultiplexedConnection) -> Result<T>,
) -> Result<T> {
    let Socket { path, address, _folder } = Socket::reserve()?;
    (own.listen.endpoints, own.listen.workers) = (vec![Endpoint::Unix(path)], Some(NonZeroUsize::MIN));
    own.listen.allows_anonymous = true;
    let (stop, patient) = (Notify::new(), UpstreamConfig { reply_timeout: PATIENCE, ..UpstreamConfig::default() });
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
            Some((mut proxy, _)) => work(&address, &mut proxy).await,
            None => Err(anyhow!("the shards do not answer")),
        };
        stop.notify_one();
        Ok(worked)
    };
    tokio::try_join!(serve(own, &stop), client)?.1
}

/// Replaces each key of `entries` in one step.
pub(super) async fn put(db: u32, entries: &[Entry], proxy: &mut MultiplexedConnection) -> Result<()> {
    redis::cmd("SELECT").arg(db).exec_async(proxy).await?;
    let send = async |commands: Vec<Vec<Bytes>>| {
        let mut pipeline = redis::pipe();
        if commands.len() > 1 {
            pipeline.atomic();
        }
        commands.iter().for_each(|words| _ = pipeline.add_command(command(words)));
        pipeline.exec_async(&mut MultiplexedConnection::clone(proxy)).await
    };
    let put = async |entry: &Entry| {
        let written = match send(entry.commands(false)).await {
            Err(error) if is_refusal_of_dump(error.to_string().as_bytes()) => send(entry.commands(true)).await,
            written => written,
        };
        written.with_context(|| format!("cannot restore {}", key_text(db, &entry.key)))
    };
    try_join_all(entries.iter().map(put)).await.map(drop)
}

pub(super) fn command(words: &[Bytes]) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    words.iter().for_each(|word| _ = command.arg(&word[..]));
    command
}

/// At one shard the commands had no such limit.
const COMPUTE_BYTES_MAX: usize = 1 << 30;

/// How often the proxy is asked whether it has started.
const STARTS_MAX: usize = 3000;
