//! What all of the operator's commands have in common.

use std::net::SocketAddr;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, Operator, PATIENCE, Process, Shards, Way, binary, eventually, free_port};

#[test]
fn commands_wait_for_shards_that_stall_for_less_than_the_reply_timeout() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let operator =
            Operator::with(&format!("upstream: {{connect_timeout_ms: 100, reply_timeout_ms: 20000}}\ntopology: {}", shards.topology()));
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
    let args = format!("dev --demo --listen {} --server {}", free_port(), Flavor::main().program().display());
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

#[test]
fn a_signal_ends_a_command_that_is_the_first_process_of_its_container() {
    let shards = Shards::fixed(Flavor::main(), 1);
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        let wire = FaultProxy::start(shards.servers()[0].address());
        wire.set(Way::Requests, "weft-backup", Fault::Hold);
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new("unshare");
        command.current_dir(folder.path()).args(["--user", "--map-root-user", "--pid", "--fork", "--kill-child"]);
        // /proc belongs to the outer namespace, so it shows the process ID that this test can signal.
        command.args(["sh", "-c", r#"read -r pid rest </proc/self/stat && echo "$pid" >pid && exec "$0" "$@""#]).arg(binary());
        command.args(["backup", "--to", "saved", "--upstream", &format!("redis://{}", wire.address())]);
        command.env("WEFT_UPSTREAM_REPLY_TIMEOUT_MS", "60000");
        let mut job = Process::start("weft backup", command, folder.path().join("log"));
        wire.must_spring();
        let pid = std::fs::read_to_string(folder.path().join("pid")).unwrap().trim().parse().unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
        assert_eq!(job.must_exit().code(), Some(code), "{}", job.log());
    }
}
