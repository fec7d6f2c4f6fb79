//! What all of the operator's commands have in common.

use std::net::SocketAddr;

use rustix::process::Signal;

use crate::support::{Client, Flavor, Mode, Operator, PATIENCE, Shards, eventually, free_port};

#[test]
fn commands_wait_for_shards_that_stall_for_less_than_the_reply_timeout() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis, 2);
        let operator = Operator::with(&format!("upstream: {{connect_timeout_ms: 100, reply_timeout_ms: 20000}}\ntopology: {}", shards.topology()));
        for args in ["check --shards", "doctor", "backup --to saved --hold-ms 5000", "restore --from saved"] {
            for server in shards.servers() {
                server.client().must_ok("CLIENT PAUSE 700");
            }
            operator.must_run(&format!("{args} --config proxy.yaml"));
        }
    }
}

#[test]
fn the_demonstration_outlasts_shards_that_stall() {
    let operator = Operator::with("");
    let args = format!("dev --demo --listen {} --server {}", free_port(), Flavor::Redis.program().display());
    let mut dev = operator.until(&args, "serving address");
    let log = dev.log();
    let (_, addresses) = log.lines().find_map(|line| line.split_once(" is serving on ")).unwrap();
    for address in addresses.split(", ") {
        Client::connect(address.parse::<SocketAddr>().unwrap()).must_ok("CLIENT PAUSE 1000");
    }
    eventually(5 * PATIENCE, "the demonstration ends", || dev.log().contains("weft is serving"));
    assert!(dev.log().contains("total 300 before, 300 after"), "{}", dev.log());
    dev.signal(Signal::TERM);
    dev.must_succeed(PATIENCE);
}
