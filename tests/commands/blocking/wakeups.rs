//! No client sleeps beside an element for which it will get no further notification.

use std::time::Duration;

use super::{QUIET, until_blocked};
use crate::support::{Client, Fault, FaultProxy, Flavor, PATIENCE, Reply, Shards, Way, Weft, eventually};

/// Checks that `client` gets the job of `key` before the poll that makes up for lost notifications.
#[track_caller]
fn must_get_soon(client: &mut Client, key: &str) {
    client.set_patience(Duration::from_secs(10));
    assert_eq!(client.receive(), Reply::array([key, "job"]));
}

#[test]
fn a_client_that_misses_the_job_of_its_first_key_tries_the_second() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[0];
    let wire = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).set("workers", 1).through(&wire, server).start();
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let (mut ahead, mut worker, mut observer) = (weft.client_resp3(), weft.client(), weft.client());
    ahead.send(&format!("BLPOP {urgent} 0"));
    until_blocked(&mut observer, 1);
    worker.send(&format!("BLPOP {urgent} {usual} 0"));
    until_blocked(&mut observer, 2);
    wire.set(Way::Requests, "LPOP", Fault::Hold);
    server.client().must_int(&format!("RPUSH {urgent} job"), 1);
    wire.must_spring();
    let before = server.calls("type");
    shards.servers()[1].client().must_int(&format!("RPUSH {usual} job"), 1);
    eventually(PATIENCE, "the worker has used up its notifications", || server.calls("type") > before + 16);
    // The worker has seen the urgent job, and checks once more whether it is there.
    wire.set(Way::Requests, "MULTI", Fault::Hold);
    wire.must_spring();
    server.client().must_bulk(&format!("LPOP {urgent}"), "job");
    wire.release();
    must_get_soon(&mut worker, &usual);
}

#[test]
fn a_client_polls_while_its_shard_refuses_to_tell_a_type() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut worker, mut direct, jobs) = (weft.client(), shards.servers()[0].client(), shards.key_on(0, "jobs"));
    worker.send(&format!("BLPOP {jobs} 0"));
    until_blocked(&mut weft.client(), 1);
    direct.must_ok("ACL SETUSER default -type");
    worker.must_stay_silent(QUIET);
    direct.must_int(&format!("RPUSH {jobs} job"), 1);
    worker.must_stay_silent(QUIET);
    direct.must_ok("ACL SETUSER default +type");
    must_get_soon(&mut worker, &jobs);
}

#[test]
fn a_push_just_before_a_key_is_tracked_serves_a_client_of_any_database() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let servers = shards.servers();
    let [near, far] = [0, 1].map(|shard| FaultProxy::start(servers[shard].address()));
    let weft = Weft::setup(&shards).set("workers", 1).through(&near, &servers[0]).through(&far, &servers[1]).start();
    let [jobs, other] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let (mut worker, mut direct) = (weft.client(), servers[0].client());
    worker.must_ok("SELECT 5");
    direct.must_ok("SELECT 5");
    let tracks = |count| servers[0].client().call("INFO stats").text().unwrap().contains(&format!("tracking_total_keys:{count}\r"));
    let (mut witness, signal) = (weft.client(), shards.key_on(0, "signal"));
    witness.send(&format!("BLPOP {signal} 0"));
    eventually(PATIENCE, "the key of the witness is tracked", || tracks(1));
    near.set(Way::Requests, format!("*2\r\n$6\r\nEXISTS\r\n${}\r\n{jobs}", jobs.len()), Fault::Hold);
    worker.send(&format!("BLPOP {jobs} {other} 0"));
    near.must_spring();
    worker.must_stay_silent(QUIET);
    // One attempt finds both keys empty, and lasts until the first is filled and tracked.
    far.set(Way::Replies, "+none", Fault::Hold);
    far.must_spring();
    worker.must_stay_silent(QUIET);
    direct.must_int(&format!("RPUSH {jobs} job"), 1);
    near.release();
    eventually(PATIENCE, "the key of the jobs is tracked too", || tracks(2));
    // weft hears of this push on the same connection, and so after it has heard that the jobs are tracked.
    servers[0].client().must_int(&format!("RPUSH {signal} job"), 1);
    must_get_soon(&mut witness, &signal);
    far.release();
    must_get_soon(&mut worker, &jobs);
}
