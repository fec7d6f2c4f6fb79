//! What plain requests cost a static shard while another weft runs transactions on other keys.

use super::{exec, send_exec};
use crate::support::{Fault, FaultProxy, Flavor, PATIENCE, Reply, Shards, Way, Weft, eventually};

const REQUESTS: usize = 200;

#[test]
fn a_lone_read_costs_two_commands_and_no_error_beside_a_prepared_transaction() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let [server, distant] = shards.servers() else { unreachable!() };
    let wire = FaultProxy::start(distant.address());
    let (weft, other) = (Weft::start(&shards), Weft::setup(&shards).through(&wire, distant).start());
    let accounts = [0, 1].map(|shard| shards.key_on(shard, "account"));
    let mut payer = other.client();
    wire.set(Way::Requests, &accounts[1], Fault::Hold);
    send_exec(&mut payer, &accounts.each_ref().map(|key| format!("INCR {key}")));
    eventually(PATIENCE, "the first shard has prepared", || server.client().call(&["EXISTS", &shards.lock_of(&accounts[0])]) == 1.into());

    let key = shards.key_on(0, "profile");
    let mut client = weft.client();
    let checks = || server.calls("hdel") + server.calls("exists");
    let before = checks();
    for _ in 0..REQUESTS {
        client.must_nil(&["ZSCORE", &key, "member"]);
    }
    assert_eq!(server.calls("zscore"), REQUESTS);
    // The periodic requests of both wefts check the server's role too.
    assert!((REQUESTS..REQUESTS * 5 / 4).contains(&(checks() - before)));
    client.must_nil(&["GET", &format!("{{{key}}}tagged")]);
    assert!(!server.client().call("INFO errorstats").text().unwrap().contains("WRONGTYPE"));
    wire.release();
    assert_eq!(payer.receive(), Reply::array([1, 1]));
}

#[test]
fn writes_between_transactions_soon_stop_watching_the_lock_set() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, other) = (Weft::setup(&shards).set("workers", 1).start(), Weft::start(&shards));
    let transfer = [0, 1].map(|shard| format!("INCR {}", shards.key_on(shard, "account")));
    let key = shards.key_on(0, "profile");
    let (mut client, mut payer) = (weft.client(), other.client());
    let server = &shards.servers()[0];
    let before = server.calls("watch");
    for number in 1..=REQUESTS as i64 {
        assert_eq!(exec(&mut payer, &transfer), Reply::array([number, number]));
        client.must_ok(&["SET", &key, &number.to_string()]);
    }
    client.must_bulk(&["GET", &key], &REQUESTS.to_string());
    // The back-offs last 16, 32, 64 and 128 writes. Each follows one batch that sets the watch, and one that fails.
    assert!(server.calls("watch") - before <= 12, "{}", server.calls("watch"));
}
