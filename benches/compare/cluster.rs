//! Makes a Redis Cluster of servers that the bench starts.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_redis::slot::SLOT_COUNT;

use crate::client::Client;
use crate::process::free_address;
use crate::target;

/// A node without slots that listens on `address`.
pub(crate) fn node(address: SocketAddr, directory: &Path) -> anyhow::Result<Command> {
    let mut command = target::shard(address, directory)?;
    command.args(["--cluster-enabled", "yes", "--cluster-port", &free_address().port().to_string()]);
    command.args(["--cluster-config-file", &format!("nodes-{}.conf", address.port())]);
    Ok(command)
}

/// Deals the slots evenly to `nodes`, and waits until all serve. Each tells clients the address in its place of `announced`.
pub(crate) fn form(nodes: &[SocketAddr], announced: &[SocketAddr]) -> anyhow::Result<()> {
    let mut clients = nodes.iter().map(|node| Client::connect(*node)).collect::<anyhow::Result<Vec<_>>>()?;
    let (_, bus): (String, String) = clients[0].call_as(&["CONFIG", "GET", "cluster-port"])?;
    let border = |index: usize| index * usize::from(SLOT_COUNT) / nodes.len();
    for (index, (client, address)) in clients.iter_mut().zip(announced).enumerate() {
        client.call(&["CONFIG", "SET", "cluster-announce-port", &address.port().to_string()])?;
        client.call(&["CLUSTER", "ADDSLOTSRANGE", &border(index).to_string(), &(border(index + 1) - 1).to_string()])?;
        client.call(&["CLUSTER", "MEET", &nodes[0].ip().to_string(), &announced[0].port().to_string(), &bus])?;
    }
    let deadline = Instant::now() + FORMING;
    for client in &mut clients {
        while !client.call_as::<String>(&["CLUSTER", "INFO"])?.contains("cluster_state:ok") {
            ensure!(Instant::now() < deadline, "the nodes form no cluster");
            thread::sleep(POLL);
        }
    }
    Ok(())
}

const FORMING: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
