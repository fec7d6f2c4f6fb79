//! Listens to a server's MONITOR for `weft advise`. It sends nothing else but AUTH.
//!
//! A server keeps what its monitor has not read, by default without a limit. So the listener leaves as soon as it falls behind.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until, timeout};
use weft_advise::Log;
use weft_redis::resp::Request;
use weft_shards::config::UpstreamConfig;
use weft_shards::node_addr::NodeAddr;
use weft_shards::transport::{ShardStream, dial, dns};

/// Reads into `log` for `duration`, or until Ctrl-C. Returns why it has left earlier, if it has.
pub async fn listen(server: &NodeAddr, upstream: &UpstreamConfig, duration: Duration, log: &mut Log) -> Result<Option<&'static str>> {
    dns::prefetch(std::slice::from_ref(server)).await;
    let mut interrupts = signal(SignalKind::interrupt())?;
    let patience = upstream.connect_timeout + upstream.reply_timeout;
    let mut stream = timeout(patience, monitor(server, upstream)).await.ok().context("it does not answer")??;
    let start = Instant::now();
    // The two clocks differ by an unknown amount. The line that came quickest shows it best.
    let mut least_delay = f64::INFINITY;
    loop {
        let read = tokio::select! {
            read = stream.fill_buf() => read,
            () = sleep_until(start + duration) => return Ok(None),
            _ = interrupts.recv() => return Ok(None),
        };
        let Ok(bytes @ [_, ..]) = read else { return Ok(Some("The server closed the connection early.")) };
        let time_before = log.time();
        let len = bytes.len();
        log.read(bytes)?;
        stream.consume(len);
        if let Some(time) = log.time().filter(|time| Some(*time) != time_before) {
            let delay = start.elapsed().as_secs_f64() - time.as_secs_f64();
            least_delay = least_delay.min(delay);
            if delay - least_delay > LAG_MAX.as_secs_f64() {
                return Ok(Some("weft advise fell behind the server, and left early to spare its memory."));
            }
        }
        // The runtime looks at its timers and signals only between tasks.
        tokio::task::yield_now().await;
    }
}

async fn monitor(server: &NodeAddr, upstream: &UpstreamConfig) -> Result<BufReader<ShardStream>> {
    let mut stream = BufReader::with_capacity(READ_BYTES, dial(server, upstream).await?.secure().await?);
    if let Some(login) = upstream.credentials.login() {
        let password = login.password.expose();
        let words = Vec::from_iter(["AUTH"].into_iter().chain(login.username.as_deref()).chain([&*password]));
        // The reply is not shown: a server that lacks a command repeats its arguments.
        if call(&mut stream, &words).await? != "+OK" {
            bail!("it refuses the user or the password; correct WEFT_UPSTREAM_PASSWORD, or unset it if the server needs none");
        }
    }
    let reply = call(&mut stream, &["MONITOR"]).await?;
    match reply.strip_prefix('-') {
        None if reply == "+OK" => Ok(stream),
        None => bail!("it does not answer like Redis; for TLS, write rediss://"),
        Some(error) if error.starts_with("NOAUTH") => bail!("it needs a password; set WEFT_UPSTREAM_PASSWORD"),
        Some(error) => bail!("it refuses MONITOR: {error}"),
    }
}

/// The first line of the reply to `words`.
async fn call(stream: &mut BufReader<ShardStream>, words: &[&str]) -> Result<String> {
    stream.write_all(Request::new(words).bytes()).await?;
    let mut line = Vec::new();
    stream.take(REPLY_BYTES_MAX).read_until(b'\n', &mut line).await?;
    Ok(String::from_utf8_lossy(&line).replace(char::is_control, ""))
}

const LAG_MAX: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 64 << 10;
const REPLY_BYTES_MAX: u64 = 512;
