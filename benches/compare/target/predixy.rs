//! predixy before a cluster, where `WEFT_PREDIXY` names the program. It has as many worker threads as the other proxies may have, reads from
//! primaries, and logs only errors. Everything else is its default.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

use crate::target::Site;

pub(crate) fn program() -> anyhow::Result<PathBuf> {
    std::env::var_os("WEFT_PREDIXY").map(PathBuf::from).context("set WEFT_PREDIXY to the path of predixy")
}

pub(crate) fn command(site: &Site<'_>) -> anyhow::Result<Command> {
    let (path, Site { listen, workers, .. }) = (site.directory.join("predixy.conf"), site);
    let servers: String = site.shards.iter().map(|shard| format!("+ {shard}\n")).collect();
    let quiet: String = ["Verb", "Debug", "Info", "Notice", "Warn"].map(|level| format!("Log{level}Sample 0\n")).concat();
    fs::write(&path, format!("Bind {listen}\nWorkerThreads {workers}\n{quiet}ClusterServerPool {{\nServers {{\n{servers}}}\n}}\n"))?;
    let mut command = Command::new(program()?);
    command.arg(path);
    Ok(command)
}
