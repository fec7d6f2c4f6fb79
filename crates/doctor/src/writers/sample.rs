//! Watches a server's commands for a moment, by MONITOR. A server that withholds that shows no writer.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use weft_redis::client_list::clients;
use weft_redis::command;
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::transport::dial;

use super::{Commands, is_foreign, list};

/// The addresses from which `server`, at `address`, gets writes that are no weft's.
pub(super) async fn writers(
    upstream: &UpstreamConfig,
    address: &NodeAddr,
    server: &mut MultiplexedConnection,
) -> RedisResult<BTreeSet<String>> {
    let (before, mut feed) = (list(server).await?, Vec::new());
    let _ = timeout(DURATION, monitor(upstream, address, &mut feed)).await;
    let (lists, feed) = (before + &list(server).await?, String::from_utf8_lossy(&feed));
    let mut own = BTreeSet::from_iter(clients(&lists).filter(|client| !is_foreign(*client)).map(|client| client.field("addr")));
    let (mut sent, mut caller) = (BTreeSet::new(), "");
    for (from, words) in feed.split_inclusive('\n').filter_map(parse) {
        // The commands of a script follow its call.
        caller = if from == "lua" { caller } else { from };
        // Neither list has a connection that a weft has opened and closed in between.
        own.extend((words.contains("__weft:") || words.contains(r#""SETNAME" "weft"#)).then_some(caller));
        sent.insert((caller, name(words)));
    }
    let (mut found, mut commands) = (BTreeSet::new(), Commands::default());
    // All clients of a unix socket have the same address.
    for (from, name) in sent.into_iter().filter(|(from, _)| !own.contains(from) && from.parse::<SocketAddr>().is_ok()) {
        if commands.writes(&name, server).await {
            found.insert(from.to_owned());
        }
    }
    Ok(found)
}

async fn monitor(upstream: &UpstreamConfig, address: &NodeAddr, feed: &mut Vec<u8>) -> io::Result<()> {
    let (mut stream, mut requests) = (dial(address, upstream).await?.secure().await?, redis::pipe());
    if let Some(login) = upstream.at(address).credentials.login() {
        requests.cmd("AUTH").arg(login.username.as_deref().unwrap_or("default")).arg(&*login.password.expose());
    }
    stream.write_all(&requests.cmd("MONITOR").get_packed_pipeline()).await?;
    stream.flush().await?;
    while feed.len() < BYTES_MAX && stream.read_buf(feed).await? > 0 {}
    Ok(())
}

/// The client and the quoted words of a whole `line`, such as `+1.5 [0 10.0.0.7:50000] "SET" "k" "v"`.
fn parse(line: &str) -> Option<(&str, &str)> {
    line.strip_circumfix('+', "\r\n")?.splitn(3, ' ').nth(2)?.split_once("] ")
}

/// The name of the command of `words`, as CLIENT LIST has it.
fn name(words: &str) -> String {
    let mut words = words.split(' ').map(|word| word.trim_matches('"').to_ascii_lowercase());
    let first = words.next().unwrap_or_default();
    let is_container = command::named(first.as_bytes()).is_some_and(|spec| !spec.subcommands.is_empty());
    words.take(is_container.into()).fold(first, |container, name| format!("{container}|{name}"))
}

/// A monitor slows a server down. A busy one has shown tens of thousands of commands long before the time is over.
const DURATION: Duration = Duration::from_secs(1);
const BYTES_MAX: usize = 4 << 20;
