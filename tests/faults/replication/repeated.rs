//! Transfers with ids, each repeated until it is answered, while wefts are killed, replies are lost and primaries fail over.
//! `WEFT_TRANSFERS=10000` makes more of them.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::durable::must_have_a_replica;
use super::*;
use crate::support::{Fault, FaultProxy, PATIENCE, Server, Way, encode, eventually};

const CLIENTS: usize = 6;
const IN_FLIGHT: usize = 4;
const ACCOUNTS: usize = 30;
const FAULTS: usize = 18;

/// The numbers of the accounts of a transfer. They are on different shards.
fn parties(id: usize) -> [usize; 2] {
    [id % ACCOUNTS, (id + 1 + id % 7 * 3) % ACCOUNTS]
}

/// Sends the transfers `ids` to `weft`, and removes those that are answered. `repeats` counts those that had been applied before.
fn try_once(weft: SocketAddr, accounts: &[String], ids: &mut Vec<usize>, repeats: &AtomicUsize) -> std::io::Result<()> {
    let commands = |id: &usize| {
        let [from, to] = parties(*id).map(|number| &accounts[number]);
        format!("MULTI; HINCRBY {from} {id} -1; HINCRBY {to} {id} 1; SET done:{id} 1 EX 3600; EXEC NX done:{id}")
    };
    let mut client = Client::try_connect(weft)?;
    client.try_send_raw(Vec::from_iter(Vec::from_iter(ids.iter().map(commands)).join("; ").split("; ").flat_map(encode)))?;
    for id in ids.clone() {
        (0..4).try_for_each(|_| client.try_receive().map(drop))?;
        match client.try_receive()? {
            Reply::Error(_) => continue,
            Reply::NilArray => _ = repeats.fetch_add(1, Relaxed),
            reply => assert_eq!(reply, Reply::array([(-1).into(), 1.into(), Reply::ok()])),
        }
        ids.retain(|other| *other != id);
    }
    Ok(())
}

fn must_apply_each_once(mode: Mode) {
    let count = std::env::var("WEFT_TRANSFERS").map_or(1_000, |count| count.parse().unwrap());
    let mut shards = Shards::start(mode, Flavor::main(), 3);
    let replicas = [0, 1, 2].map(|index| match mode {
        Mode::Cluster => shards.replica_of(index, Flavor::main()),
        Mode::Static => Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &shards.servers()[index].address().port().to_string()]),
    });
    shards.servers().iter().for_each(must_have_a_replica);
    // A static shard has an address that leads to its present primary.
    let addresses = Vec::from_iter(shards.servers().iter().map(|server| FaultProxy::start(server.address())));
    let setup = match mode {
        Mode::Cluster => short_lease(&shards).also_seeded_by(replicas[0].address()),
        Mode::Static => {
            addresses.iter().zip(shards.servers()).fold(short_lease(&shards), |setup, (address, server)| setup.through(address, server))
        }
    };
    let mut wefts = [setup.clone().start(), setup.start()];
    let wires = wefts.each_ref().map(|weft| FaultProxy::start(weft.address()));
    let accounts = Vec::from_iter((0..ACCOUNTS).map(|number| shards.key_on(number % 3, &format!("account{number}-"))));
    let [next, allowed, repeats] = [0; 3].map(AtomicUsize::new);
    let client = |mut turn: usize| {
        while let first = next.fetch_add(IN_FLIGHT, Relaxed)
            && first < count
        {
            eventually(3 * PATIENCE, "the faults keep up", || first < allowed.load(Relaxed));
            let mut ids = Vec::from_iter(first..count.min(first + IN_FLIGHT));
            eventually(3 * PATIENCE, "the transfers are answered", || {
                turn += 1;
                try_once(wires[turn % 2].address(), &accounts, &mut ids, &repeats).is_ok() && ids.is_empty()
            });
        }
    };
    std::thread::scope(|scope| {
        (0..CLIENTS).for_each(|number| _ = scope.spawn(move || client(number)));
        for fault in 0..FAULTS {
            allowed.store((fault + 1) * count / FAULTS, Relaxed);
            eventually(3 * PATIENCE, "the clients go on", || next.load(Relaxed) >= allowed.load(Relaxed));
            let shard = fault / 6;
            match fault % 6 {
                0 | 3 => wires[fault % 2].set(Way::Replies, ":-1\r\n", Fault::Cut),
                1 | 4 => {
                    wefts[fault % 2].process().kill();
                    wefts[fault % 2].start_again();
                }
                2 => _ = shards.servers()[shard].client().call("CLIENT KILL TYPE normal"),
                _ => {
                    shards.server(shard).process().kill();
                    replicas[shard].client().must_ok(if mode == Mode::Cluster { "CLUSTER FAILOVER TAKEOVER" } else { "REPLICAOF NO ONE" });
                    addresses[shard].lead_to(replicas[shard].address());
                }
            }
        }
    });
    let mut reader = wefts[0].client();
    eventually(PATIENCE, "the keys can be read", || reader.call(&format!("EXISTS {}", accounts.join(" "))) == (ACCOUNTS as i64).into());
    for id in 0..count {
        let entries = parties(id).map(|number| reader.call(&format!("HGET {} {id}", accounts[number])));
        assert_eq!(entries, ["-1".into(), "1".into()], "transfer {id}");
    }
    eprintln!("{mode:?}: {count} transfers, of which {repeats:?} had been applied before their last try");
    assert!(repeats.into_inner() > 0);
}

#[test]
fn a_repeated_transfer_is_applied_once() {
    must_apply_each_once(Mode::Static);
}

#[test]
fn a_repeated_transfer_is_applied_once_in_a_cluster() {
    must_apply_each_once(Mode::Cluster);
}
