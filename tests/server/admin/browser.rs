//! The console in a real browser. `tests/server/admin/browser.py` drives Chromium as an operator would.

use std::path::Path;
use std::process::Command;

use super::Administered;
use crate::support::{Flavor, PATIENCE, Process, Shards, Weft, eventually, in_tests, reserved_port};
use crate::txn::operators::leave;

#[test]
#[ignore = "make test-console"]
fn an_operator_logs_in_and_resolves_a_transaction() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let _replica = shards.replica_of(0, Flavor::main());
    let keys = [0, 1].map(|shard| shards.key_on(shard, "<u>locked</u>"));
    leave(&shards, &keys, "before-commit");
    let administered = Administered::with(Weft::setup(&shards).set("password", "sesame").set("sweep.prepared_age_ms", 500_000));
    let mut client = administered.weft.client();
    client.must_ok("AUTH sesame");
    client.must_ok("CLIENT SETNAME <b>name</b>");

    let ((port, _reservation), folder) = (reserved_port(), tempfile::tempdir().unwrap());
    let mut command = Command::new("python3");
    command.arg(in_tests("server/admin/browser.py")).args([administered.address.to_string(), port.to_string()]);
    command.arg(Path::new(env!("CARGO_TARGET_TMPDIR")).join("console"));
    let mut browser = Process::start("browser.py", command, folder.path().join("log"));
    eventually(9 * PATIENCE, "the browser is done", || {
        client.must_nil("GET <i>hot</i>");
        client.call("MGET a b");
        browser.exit_status().is_some()
    });
    browser.must_succeed(PATIENCE);
    shards.servers()[0].client().must_bulk(&["GET", &keys[0]], "secret");
}
