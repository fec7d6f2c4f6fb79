//! The console in a real browser. `tests/server/admin/browser.py` drives Chromium as an operator would, and
//! `tests/server/admin/browser_incidents.py` also causes the incidents.

use std::path::Path;
use std::process::Command;

use super::Administered;
use crate::support::{Flavor, PATIENCE, Process, Shards, Weft, binary, eventually, in_tests};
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

    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new("python3");
    command.arg("-B").arg(in_tests("server/admin/browser.py")).arg(administered.address.to_string());
    command.env("PYTHONPATH", in_tests("support"));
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

/// Declares a test for each of these functions of `tests/server/admin/browser_incidents.py`.
macro_rules! incidents {
    ($($name:ident),* $(,)?) => {$(
        #[test]
        #[ignore = "make test-console"]
        fn $name() {
            run_incident(stringify!($name));
        }
    )*};
}

incidents! {
    a_frozen_weft_has_no_current_figures,
    a_login_behind_tls_lasts_until_its_password_changes,
    the_form_stays_where_no_password_is_needed,
    a_slow_script_stays_listed_with_its_caller,
    commands_shares_and_odd_keys_are_shown_as_they_are,
    a_reshard_is_shown_from_its_start_to_its_end,
    a_stalled_transaction_counts_once_and_its_client_is_named,
    a_script_that_blocks_a_shard_does_not_hide_its_locks,
    a_script_of_another_weft_is_named_at_the_shard_that_it_blocks,
    the_lock_of_a_frozen_weft_is_shown_as_expired,
    a_starting_weft_says_what_it_waits_for,
    a_shard_without_its_replica_fits_a_phone,
}

fn run_incident(name: &str) {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new("python3");
    command.arg("-B").arg(in_tests("server/admin/browser_incidents.py")).arg(name).arg(binary());
    command.arg(Path::new(env!("CARGO_TARGET_TMPDIR")).join("console")).env("PYTHONPATH", in_tests("support"));
    Process::start(name, command, folder.path().join("log")).must_succeed(12 * PATIENCE);
}
