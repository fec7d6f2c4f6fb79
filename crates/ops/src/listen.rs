//! The input of `weft advise` and `weft replay`: a server's MONITOR, or a saved log. All commands that it sends are read-only.
//!
//! A server keeps what its monitor has not read, by default without a limit. So the listener leaves as soon as it falls behind.

pub(crate) mod connection;
pub(crate) mod saved;
pub(crate) mod survey;

use std::io::Write;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};
use weft_advise::Log;
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::transport::dns;

use self::connection::Connection;
pub use self::saved::read_log;
use self::survey::Survey;

/// Listens to `server` for `duration`, or until Ctrl-C, and then samples its keys.
pub async fn listen(server: &NodeAddr, upstream: &UpstreamConfig, duration: Duration) -> Result<Log> {
    let (mut log, survey) = hear(server, upstream, duration, std::io::sink()).await?;
    survey.sample_keys(&mut log.source).await;
    Ok(log)
}

/// The first part of [`listen`]. `copy` gets all that it hears, which may end inside a line.
pub(crate) async fn hear<'a>(
    server: &'a NodeAddr,
    upstream: &'a UpstreamConfig,
    duration: Duration,
    copy: impl Write,
) -> Result<(Log, Survey<'a>)> {
    dns::prefetch(std::slice::from_ref(server)).await;
    let mut interrupts = signal(SignalKind::interrupt())?;
    let patience = upstream.connect_timeout + upstream.reply_timeout;
    let connection = timeout(patience, Connection::open(server, upstream)).await.ok().context(SILENT)??;
    // The survey asks its questions before and after MONITOR, so they do not count as traffic.
    let mut survey = Survey::new(server, upstream);
    let mut log = Log::of(survey.describe().await);
    let stream = timeout(patience, connection.monitor()).await.ok().context(SILENT)??;
    let early_end = tokio::select! {
        reason = follow(stream, &mut log, copy) => Some(reason?),
        () = sleep(duration) => None,
        _ = interrupts.recv() => None,
    };
    log.drop_partial_line();
    log.source.early_end = early_end;
    if let Some(reason) = early_end {
        log.source.notes.insert(0, reason);
    }
    Ok((log, survey))
}

/// Reads `stream` into `log` for as long as it can, and returns why it has stopped.
async fn follow(mut stream: impl AsyncBufRead + Unpin, log: &mut Log, mut copy: impl Write) -> Result<&'static str> {
    let start = Instant::now();
    // The two clocks differ by an unknown amount. The line that came quickest shows it best.
    let mut least_delay = f64::INFINITY;
    loop {
        let read = tokio::select! {
            biased;
            read = stream.fill_buf() => read,
            () = sleep(SILENCE) => {
                // The server has no backlog. If its next line is late, a slow command has delayed it.
                least_delay = f64::INFINITY;
                continue;
            }
        };
        let Ok(bytes @ [_, ..]) = read else { return Ok("The server closed the connection early.") };
        let time_before = log.time();
        let len = bytes.len();
        log.read(bytes)?;
        copy.write_all(bytes).context("cannot keep the recording; set TMPDIR")?;
        stream.consume(len);
        if let Some(time) = log.time().filter(|time| Some(*time) != time_before) {
            let delay = start.elapsed().as_secs_f64() - time.as_secs_f64();
            let is_clock_set_back = Some(time + SILENCE) < time_before;
            least_delay = if is_clock_set_back { delay } else { least_delay.min(delay) };
            if delay - least_delay > LAG_MAX.as_secs_f64() {
                return Ok("weft fell behind the server, and left early to spare its memory.");
            }
        }
        // The runtime looks at its timers and signals only between tasks.
        tokio::task::yield_now().await;
    }
}

const SILENT: &str = "it does not answer";

const LAG_MAX: Duration = Duration::from_secs(2);
/// A server that has lines to send does not pause this long, unless a command blocks it.
const SILENCE: Duration = Duration::from_millis(500);
