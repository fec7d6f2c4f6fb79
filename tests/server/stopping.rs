//! SIGTERM: what clients can rely on while their proxy stops, and when it restarts.

use std::fs::File;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use rustix::process::Signal;

use crate::support::{Client, Flavor, Mode, PATIENCE, Process, Reply, Server, Shards, Weft, encode, eventually, in_tests, venv};

#[test]
fn what_is_not_answered_was_not_carried_out() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let mut weft = Weft::start(&shards);
        let answered: Vec<AtomicU32> = (0..12).map(|_| AtomicU32::new(0)).collect();
        let keys = |number: usize| [0, 1].map(|shard| shards.key_on(shard, &format!("{number}:")));
        thread::scope(|scope| {
            for (number, answered) in answered.iter().enumerate() {
                let (mut client, [one, other]) = (weft.client(), keys(number));
                let plain = number % 2 == 0;
                scope.spawn(move || {
                    let transaction = ["MULTI".to_owned(), format!("INCR {one}"), format!("INCR {other}"), "EXEC".to_owned()];
                    let single = [format!("INCR {one}")];
                    while is_answered(&mut client, if plain { &single } else { &transaction }) {
                        answered.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            eventually(PATIENCE, "everybody is at work", || answered.iter().all(|count| count.load(Ordering::Relaxed) > 20));
            assert_eq!(weft.terminate().code(), Some(0));
        });
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        for (number, answered) in answered.iter().enumerate() {
            let [one, other] = keys(number);
            let expected = answered.load(Ordering::Relaxed).to_string();
            client.must_bulk(&format!("GET {one}"), &expected);
            if number % 2 == 1 {
                client.must_bulk(&format!("GET {other}"), &expected);
            }
        }
    }
}

/// Sends `commands` together, and returns whether all are answered.
fn is_answered(client: &mut Client, commands: &[String]) -> bool {
    let bytes: Vec<u8> = commands.iter().flat_map(encode).collect();
    client.try_send_raw(&bytes).is_ok() && commands.iter().all(|_| client.try_receive().is_ok())
}

#[test]
fn a_transaction_is_waited_for_and_nothing_else() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let mut weft = Weft::start(&shards);
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let (mut idle, mut waiting, mut listening, mut busy) = (weft.client(), weft.client(), weft.client(), weft.client());
    idle.must_bulk("PING x", "x");
    listening.send("SUBSCRIBE news");
    listening.receive();
    waiting.send("BLPOP queue 0");
    busy.must_ok(&format!("WATCH {one}"));
    busy.must_ok("MULTI");
    busy.must_queue(&format!("INCR {one}"));
    weft.process().signal(Signal::TERM);
    [&mut idle, &mut waiting, &mut listening].into_iter().for_each(Client::must_be_closed);
    assert!(Client::try_connect(weft.address()).is_err(), "it takes no more clients");
    busy.must_queue(&format!("INCR {other}"));
    busy.must_reply("EXEC", Reply::array([1, 1]));
    busy.must_be_closed();
    assert_eq!(weft.process().must_exit().code(), Some(0));
}

#[test]
fn no_worker_accepts_a_client_that_the_stop_has_disconnected() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    // With more workers than cores, some of them notice the stop late.
    let setup = Weft::setup(&shards).set("workers", 32);
    for _ in 0..10 {
        let mut weft = setup.clone().start();
        let mut client = weft.client();
        client.must_bulk("PING x", "x");
        weft.process().signal(Signal::TERM);
        client.must_be_closed();
        assert!(Client::try_connect(weft.address()).is_err());
        assert_eq!(weft.process().must_exit().code(), Some(0));
    }
}

#[test]
fn a_second_signal_waits_for_nobody() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let mut weft = Weft::setup(&shards).set("transactions.patience_ms", 600_000).start();
    let (mut idle, mut busy) = (weft.client(), weft.client());
    busy.must_ok("MULTI");
    weft.process().signal(Signal::TERM);
    idle.must_be_closed();
    assert_eq!(weft.terminate().code(), Some(0));
    busy.must_be_closed();
}

/// Restarts one of `wefts` five times by `restart`, which gets the number of the round. Meanwhile clients of redis-py count, sixteen for each of
/// `retries`. None of them may see an error after so many retries, and each increment has to be applied once.
#[track_caller]
fn must_count_exactly(shard: &Server, wefts: &mut [Weft], retries: &[u32], mut restart: impl FnMut(&mut [Weft], usize)) {
    let folder = tempfile::tempdir().unwrap();
    let (end, ports) = (folder.path().join("end"), wefts.iter().map(|weft| weft.address().port().to_string()).collect::<Vec<_>>());
    let start = |retries: &u32| {
        let mut command = venv("python");
        command.arg(in_tests("libraries/python/restarts.py")).arg(&end).arg(retries.to_string()).args(&ports);
        Process::start("restarts.py", command, folder.path().join(format!("log{retries}")))
    };
    let clients: Vec<Process> = retries.iter().map(start).collect();
    let names: Vec<String> = retries.iter().flat_map(|retries| (0..16).map(move |number| format!("{retries}:{number}"))).collect();
    let (mut shard, counts) = (shard.client(), format!("MGET {}", names.join(" ")));
    let mut must_go_on = || {
        let before = shard.call(&counts);
        let is_counted = |(now, before): (&Reply, &Reply)| now != before;
        eventually(PATIENCE, "all clients go on", || {
            end.exists() || shard.call(&counts).items().unwrap().iter().zip(before.items().unwrap()).all(is_counted)
        });
    };
    must_go_on();
    for round in 0..5 {
        restart(wefts, round);
        must_go_on();
    }
    File::create(&end).unwrap();
    clients.into_iter().for_each(|mut clients| clients.must_succeed(PATIENCE));
}

#[test]
fn redis_py_loses_and_repeats_nothing_while_its_weft_restarts() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    must_count_exactly(&shards.servers()[0], &mut [Weft::start(&shards)], &[1000], |wefts, _| {
        assert_eq!(wefts[0].terminate().code(), Some(0));
        wefts[0].start_again();
    });
}

#[test]
fn redis_py_loses_and_repeats_nothing_while_two_wefts_restart_one_after_the_other() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    must_count_exactly(&shards.servers()[0], &mut [Weft::start(&shards), Weft::start(&shards)], &[10], |wefts, round| {
        let weft = &mut wefts[round % 2];
        assert_eq!(weft.terminate().code(), Some(0));
        weft.start_again();
    });
}

#[test]
fn redis_py_needs_no_retry_for_a_new_connection_while_a_weft_takes_over() {
    let (shards, folder) = (Shards::start(Mode::Static, Flavor::main(), 1), tempfile::tempdir().unwrap());
    let setup = Weft::setup(&shards).set("hand_over", folder.path().join("next").display());
    let mut before = Vec::new();
    must_count_exactly(&shards.servers()[0], &mut [setup.clone().start()], &[0, 3], |wefts, _| {
        before.push(wefts[0].hand_over_to(setup.clone()));
        eventually(PATIENCE, "it takes over", || wefts[0].process().log().matches("another weft has taken over").count() == before.len());
    });
    before.iter_mut().for_each(|before| assert_eq!(before.must_exit().code(), Some(0)));
}
