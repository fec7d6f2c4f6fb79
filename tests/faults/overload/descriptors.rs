//! Connections run out: the descriptors that the process may open, and the clients that a shard takes.

use std::time::Instant;

use crate::support::{Client, Flavor, PATIENCE, Reply, Shards, Weft, eventually_some};

#[test]
fn idle_clients_leave_descriptors_for_the_shards() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut weft = Weft::setup(&shards).with_descriptors(128).start();
    let mut first = weft.client();
    first.must_bulk("PING x", "x");
    let admitted = |mut client: Client| client.answers().then_some(client);
    let idle: Vec<Client> = (0..140).filter_map(|_| admitted(weft.client())).collect();
    assert!((32..128).contains(&idle.len()), "{} clients are admitted", idle.len());
    weft.client().must_receive("-ERR max number of clients reached\r\n");
    // WATCH opens a connection to each shard.
    first.must_ok(&["WATCH", &shards.key_on(0, "k"), &shards.key_on(1, "k")]);
    assert!(weft.process().log().contains("too few descriptors"));
}

#[test]
fn a_shard_that_takes_no_more_connections_is_tried_seldom_and_logged_once() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let setup = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 60_000);
    let mut weft = setup.set("transactions.lock_wait_timeout_ms", 60_000).start();
    let (mut clients, mut direct) = ([(); 10].map(|()| weft.client()), shards.servers()[0].client());
    let (begun, before) = (Instant::now(), weft.process().log().len());
    direct.must_ok("CONFIG SET maxclients 1");
    // Each WATCH needs a connection of its own, and each database a shared one.
    for (number, client) in clients.iter_mut().enumerate() {
        client.must_ok(&format!("SELECT {}", number + 1));
        client.send(if number % 2 == 0 { "WATCH k" } else { "SET k v" });
    }
    let rejected = eventually_some(PATIENCE, "the shard has turned many connections away", || {
        let info = direct.call("INFO stats").text().unwrap();
        let rejected: u32 = info.lines().find_map(|line| line.strip_prefix("rejected_connections:")).unwrap().parse().unwrap();
        Some(rejected).filter(|rejected| *rejected >= 10 && begun.elapsed().as_secs() >= 1)
    });
    // Each client tries once, and the first pauses are short. Then the worker and the control plane each try a few times a second.
    assert!(f64::from(rejected) <= 20.0 + 10.0 * begun.elapsed().as_secs_f64(), "{rejected} in {:?}", begun.elapsed());
    let log = weft.process().log().split_off(before);
    // A warning that goes on is repeated after ten seconds, which may pass on a busy machine.
    let most = 1 + begun.elapsed().as_secs() as usize / 10;
    assert!((1..=most).contains(&log.matches("cannot connect").count()), "{log}");
    assert!(log.lines().count() < 10, "{log}");
    direct.must_ok("CONFIG SET maxclients 100");
    clients.iter_mut().for_each(|client| assert_eq!(client.receive(), Reply::ok()));
}
