//! `weft doctor`: runs all checks of the shards, reads their transaction records, and asks a running weft for its own problems.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, LocalOptions};
use tokio::time::timeout;
use weft_doctor::{Finding, Report, problems};
use weft_settings::config::Config;
use weft_shards::topology::Topology;
use weft_txn::Scope;

use crate::fleet;

/// Examines the deployment of `config`.
///
/// # Errors
/// The runtime cannot be started.
pub fn run(config: &'static Config) -> io::Result<Report> {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
    Ok(runtime.block_on(examine(config)))
}

async fn examine(config: &'static Config) -> Report {
    let topology = match weft_doctor::find_shards(config).await {
        Ok(topology) => topology,
        Err(problem) => return weft_doctor::failure_report(config, &problem).await,
    };
    let mut report = weft_doctor::full_report(config, &topology).await;
    report = report.with(of_records(config, &topology).await);
    if let Some(admin) = config.admin {
        report = report.with(of_proxy(admin).await);
    }
    report
}

async fn of_records(config: &'static Config, topology: &Topology) -> Vec<Finding> {
    let (engine, _) = fleet::engine(config, topology);
    let prepared = engine.recovery.operator.overview(Scope::Prepared, PREPARED_MAX, Duration::ZERO);
    let (losses, prepared) = tokio::join!(engine.recovery.operator.losses(), prepared);
    let in_doubt = prepared.transactions.iter().filter(|transaction| transaction.lease_left_ms().is_some_and(|left| left <= 0));
    weft_doctor::of_transactions(losses, in_doubt.count() as u64)
}

/// The problems that only the weft with the port `admin` can observe. It is no problem if no weft runs there yet.
async fn of_proxy(admin: SocketAddr) -> Vec<Finding> {
    let Ok(Ok((admin, metrics))) = timeout(SCRAPE_TIME_MAX, scrape(admin)).await else { return Vec::new() };
    let mut findings = Vec::new();
    for problem in problems::ALL.iter().filter(|problem| problem.is_local_to_proxy()) {
        let series = format!("weft_problem{{problem=\"{}\",", problem.name);
        if metrics.lines().any(|line| line.starts_with(&series) && line.ends_with(" 1")) {
            findings.push(problem.found(format!("the weft at http://{admin}/ reports: {}", problem.summary)));
        }
    }
    findings
}

/// The address at which the port `admin` has answered, and its metrics.
async fn scrape(admin: SocketAddr) -> io::Result<(SocketAddr, String)> {
    let ipv4 = SocketAddr::from((Ipv4Addr::LOCALHOST, admin.port()));
    let addresses = match admin {
        _ if !admin.ip().is_unspecified() => vec![admin],
        SocketAddr::V4(_) => vec![ipv4],
        // A pod without IPv6 addresses can still listen on `[::]`.
        SocketAddr::V6(_) => vec![(Ipv6Addr::LOCALHOST, admin.port()).into(), ipv4],
    };
    let mut stream = TcpStream::connect(&addresses[..]).await?;
    let address = stream.peer_addr()?;
    // With HTTP/1.0 the body comes unchunked, and ends with the connection.
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.take(SCRAPE_BYTES_MAX).read_to_string(&mut response).await?;
    Ok((address, response))
}

/// How many prepared transactions are read, the oldest first.
const PREPARED_MAX: usize = 1000;

const SCRAPE_TIME_MAX: Duration = Duration::from_secs(5);
const SCRAPE_BYTES_MAX: u64 = 16 << 20;
