//! Both ways of reading a server that is busy: what they copy, and that they do it no harm.

mod harm;
mod link;
mod modules;
mod replicas;
mod room;
mod writes;

use crate::ops::backup::instant::{behind_wire, held_before_cut};
use crate::ops::backup::{BACKUP, restored};
use crate::ops::migrate::{BACK, FOLLOWS, SWITCH, to};
use crate::support::{Client, Fault, Flavor, Mode, Operator, PATIENCE, Process, Reply, Server, Shards, Way, Weft, eventually};

pub(crate) const WAYS: [&str; 2] = ["--read stream", "--read scan"];

/// A figure of the INFO of `server`.
fn figure(server: &Server, name: &str) -> u64 {
    let info = server.client().call("INFO").text().unwrap();
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap().parse().unwrap()
}

/// Runs the Lua `call` for each `i` up to `count`.
fn repeat(server: &Server, count: usize, call: &str) {
    server.client().must_nil(&["EVAL", &format!("for i = 1, {count} do redis.call({call}) end"), "0"]);
}

/// Runs `commands`, which commas separate.
#[track_caller]
fn run(client: &mut Client, commands: &str) {
    commands.split(',').for_each(|command| assert!(!matches!(client.call(command), Reply::Error(_)), "{command}"));
}

/// Does `deed` again and again until `command` ends.
fn during(command: &mut Process, mut deed: impl FnMut()) {
    eventually(6 * PATIENCE, "the command ends", || {
        deed();
        command.exit_status().is_some()
    });
}
