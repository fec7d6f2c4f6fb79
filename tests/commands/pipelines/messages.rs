//! Pipelined transactions publish their messages once, in order, and only if they are applied.

use super::{COUNT, ORDERS, OWNER, pipeline, send, setup, statistic};
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, eventually};

fn subscribe(mut client: Client) -> Client {
    client.call("SUBSCRIBE news");
    client
}

/// The messages before the one that says `end`.
fn heard(subscriber: &mut Client) -> Vec<Reply> {
    std::iter::repeat_with(|| subscriber.receive()).take_while(|message| *message != Reply::array(["message", "news", "end"])).collect()
}

#[test]
fn replies_and_messages_are_those_of_one_server() {
    let kinds = [
        "MULTI; INCR @; PUBLISH news #; EXEC",
        "MULTI; PUBLISH news #; MGET @ a b; PING; SPUBLISH @ #; INCR a; PUBLISH news #; GET @; EXEC",
        "MULTI; GET @; PUBLISH news #; EXEC",
        "MULTI; LPOP @ 1; PUBLISH news #; EXEC",
        "MULTI; SET b #; PUBLISH news #; RENAME b @; EXEC",
        &format!("MULTI; PUBLISH news #; EVAL {COUNT} 1 @; EXEC"),
        "MULTI; PUBLISH news #; PUBLISH other #; EXEC",
        "EVAL redis.call('INCR',KEYS[1])redis.call('PUBLISH','news',ARGV[1]) 1 @ #",
        "INCR @; PUBLISH news #",
    ];
    let plain = Shards::start(Mode::Static, Flavor::main(), 1);
    let mut rng = fastrand::Rng::with_seed(7);
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        plain.servers()[0].client().must_ok("FLUSHALL");
        for order in ORDERS {
            let weft = setup(&shards, order).start();
            let request =
                |number: u32| rng.choice(kinds).unwrap().replace('@', &format!("k{}", rng.u8(..9))).replace('#', &number.to_string());
            let requests = Vec::from_iter((0..100).map(request).chain(["PUBLISH news end".to_owned()]));
            let [got, expected] = [weft.address(), plain.servers()[0].address()].map(|address| {
                let mut subscriber = subscribe(Client::connect(address));
                let replies = pipeline(&mut Client::connect(address), requests.clone());
                let messages = heard(&mut subscriber);
                subscriber.call("UNSUBSCRIBE");
                (replies, messages)
            });
            assert_eq!(got, expected, "{mode:?}, {order}");
        }
    }
}

#[test]
fn a_transaction_that_is_refused_neither_writes_nor_publishes() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    for server in shards.servers() {
        server.client().must_ok("ACL SETUSER default -spublish -pfadd");
    }
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    let mut subscriber = subscribe(weft.client());
    for end in ["SPUBLISH news 1; EXEC", "PFADD count 1; EXEC", "PING; EXEC XX none"] {
        client.must_ok("SET count 0");
        let applied = || "MULTI; INCR count; PUBLISH news yes; EXEC".to_owned();
        let refused = format!("MULTI; INCR count; PUBLISH news no; {end}");
        let replies = pipeline(&mut client, [applied(), refused, applied(), "PUBLISH news end".to_owned()]);
        assert_eq!(replies[12], Reply::array([2_i64, 1]), "{replies:?}");
        assert_eq!(heard(&mut subscriber), vec![Reply::array(["message", "news", "yes"]); 2]);
    }
}

#[test]
fn a_transaction_publishes_although_its_client_is_killed_while_it_runs() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").start();
    let [mut client, mut other] = [weft.client(), weft.client()];
    let mut subscriber = subscribe(weft.client());
    let Reply::Integer(id) = client.call("CLIENT ID") else { panic!("no ID") };
    shards.lock("count", OWNER, u64::MAX / 2);
    send(&mut client, ["MULTI; INCR count; PUBLISH news yes; EXEC; PING".to_owned()]);
    eventually(PATIENCE, "the transaction waits", || statistic(&mut other, "lock_waits") > 0);
    other.must_int(&format!("CLIENT KILL ID {id}"), 1);
    shards.unlock("count", OWNER);
    assert_eq!(subscriber.receive(), Reply::array(["message", "news", "yes"]));
    other.must_bulk("GET count", "1");
}

#[test]
fn a_transaction_without_keys_obeys_its_conditions() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for order in ORDERS {
            let weft = setup(&shards, order).start();
            let mut client = weft.client();
            let mut subscriber = subscribe(weft.client());
            client.must_ok("SET lease successor");
            for command in ["PUBLISH news no", "SPUBLISH news no", "PING", "SELECT 0", "DBSIZE"] {
                for condition in ["IFEQ lease me", "IFNE lease successor", "NX lease", "XX absent"] {
                    let replies = pipeline(&mut client, [format!("MULTI; {command}; EXEC {condition}; GET other")]);
                    assert_eq!(replies[2], Reply::NilArray, "{mode:?}, {order}, {command}, {condition}");
                }
            }
            pipeline(&mut client, ["MULTI; PUBLISH news yes; EXEC XX lease; PUBLISH news end".to_owned()]);
            assert_eq!(heard(&mut subscriber), [Reply::array(["message", "news", "yes"])]);
        }
    }
}

#[test]
fn a_later_write_does_not_overtake_a_message() {
    const TELL: &str = "redis.call('INCR',KEYS[1])redis.call('PUBLISH','news','ready')";
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 3, &["--notify-keyspace-events", "K$"]);
        // The first shard has both the channel and the flag, so a subscriber there hears in which order they have arrived.
        let flag = shards.key_on(0, "flag");
        let mut subscriber = subscribe(shards.servers()[0].client());
        subscriber.call(&format!("SUBSCRIBE __keyspace@0__:{flag}"));
        let far = shards.key_on(1, "far");
        let weft = setup(&shards, "all").start();
        let mut client = weft.client();
        for request in [
            format!("MULTI; INCR {{{flag}}}near; PUBLISH news ready; EXEC; SET {flag} 1"),
            format!("MULTI; PUBLISH news ready; EXEC; SET {flag} 1"),
            format!("EVAL {TELL} 1 {{{flag}}}near; SET {flag} 1"),
            format!("EVAL {TELL} 1 {far}; SET {flag} 1"),
            format!("MULTI; INCR {far}; EXEC; PUBLISH news ready; MULTI; SET {flag} 1; EXEC"),
            format!("INCR {far}; PUBLISH news ready; SET {flag} 1"),
        ] {
            pipeline(&mut client, vec![request.clone(); 10]);
            let texts = Vec::from_iter((0..20).map(|_| subscriber.receive().items().unwrap()[2].text().unwrap()));
            assert_eq!(texts, ["ready", "set"].repeat(10), "{mode:?}, {request}");
        }
    }
}

#[test]
fn no_client_sees_a_write_before_the_message_that_came_before_it() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = setup(&shards, "all").through(&proxy, &shards.servers()[0]).set("transactions.lease_ms", 60_000).start();
    let [mut client, mut direct] = [weft.client(), shards.servers()[1].client()];
    let mut subscriber = subscribe(shards.servers()[0].client());
    let mut turn = 0;
    eventually(PATIENCE, "a pipeline runs a write under its lock before the message", || {
        turn += 1;
        let [first, second, flag] =
            [(1, "first"), (2, "second"), (1, "flag")].map(|(at, name)| shards.key_on(at, &format!("{name}{turn}")));
        proxy.set(Way::Requests, "ready", Fault::Hold);
        send(&mut client, [format!("SET {first} 1; SET {second} 1; SET {first} 2; SET {second} 2; PUBLISH news ready; SET {flag} 1")]);
        proxy.must_spring();
        let is_written = direct.call(&["EXISTS", &flag]) == Reply::Integer(1);
        let is_locked = direct.call(&["EXISTS", &shards.lock_of(&flag)]) == Reply::Integer(1);
        assert!(is_locked || !is_written);
        proxy.release();
        assert_eq!(subscriber.receive(), Reply::array(["message", "news", "ready"]));
        assert_eq!([(); 6].map(|()| client.receive())[4..], [Reply::Integer(1), Reply::ok()]);
        is_written
    });
}

#[test]
fn the_messages_of_a_transaction_and_of_its_scripts_keep_their_order() {
    const TELL: &str = "redis.call('PUBLISH','news',ARGV[1])";
    for (mode, count) in [(Mode::Static, 1), (Mode::Static, 3), (Mode::Cluster, 3)] {
        let shards = Shards::start(mode, Flavor::main(), count);
        let weft = setup(&shards, "all").start();
        let mut client = weft.client();
        let mut subscriber = subscribe(weft.client());
        let library = format!("#!lua name=lib\nredis.register_function('tell', function(KEYS, ARGV) {TELL} end)");
        client.must_bulk(&["FUNCTION", "LOAD", &library], "lib");
        for script in [format!("EVAL {TELL} 1 {{a}}"), format!("EVAL {TELL} 2 a b"), "FCALL tell 1 a".to_owned()] {
            for other in ["PING", "MSET a 1 b 2 c 3", "RENAME a b", "GET {a}"] {
                let request = format!("MULTI; PUBLISH news 1; {other}; {script} 2; PUBLISH news 3; {script} 4; EXEC; PUBLISH news end");
                pipeline(&mut client, [request.clone()]);
                let expected = ["1", "2", "3", "4"].map(|text| Reply::array(["message", "news", text]));
                assert_eq!(heard(&mut subscriber), expected, "{mode:?}, {count}, {request}");
            }
        }
        if mode == Mode::Static {
            let request = format!("MULTI; PUBLISH news 1; SET a 1; SELECT 1; EVAL {TELL} 1 a 2; SELECT 0; EXEC; PUBLISH news end");
            pipeline(&mut client, [request]);
            assert_eq!(heard(&mut subscriber), ["1", "2"].map(|text| Reply::array(["message", "news", text])), "two databases, {count}");
        }
        let other = setup(&shards, "all").start();
        let _more = [&weft, &weft, &other, &other, &other].map(|weft| subscribe(weft.client()));
        let replies = pipeline(&mut client, [format!("MULTI; PUBLISH news 1; EVAL {TELL} 0 2; EXEC; PUBLISH news end")]);
        assert_eq!(replies[3], Reply::Array(vec![Reply::Integer(6), Reply::Nil]), "{mode:?}, {count}");
        assert_eq!(heard(&mut subscriber), ["1", "2"].map(|text| Reply::array(["message", "news", text])), "{mode:?}, {count}");
    }
}

#[test]
fn the_messages_of_scripts_and_those_between_them_share_a_round_trip() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let (mut client, mut subscriber, mut first_shard) = (weft.client(), subscribe(weft.client()), shards.servers()[0].client());
    let script = "redis.call('PUBLISH','news',ARGV[1])return(redis.call('INCR',KEYS[1]))";
    let keys = Vec::from_iter((0..20).map(|number| shards.key_on(1 + number % 2, &format!("k{number}"))));
    let requests = keys.iter().enumerate().map(|(at, key)| format!("EVAL {script} 1 {key} {}; PUBLISH news {}", 2 * at, 2 * at + 1));
    let requests = Vec::from_iter(requests.chain(["PUBLISH news end".to_owned()]));
    let expected = Vec::from_iter((0..40).map(|number| Reply::array(["message", "news", &number.to_string()])));
    eventually(PATIENCE, "the messages leave together", || {
        let reads = statistic(&mut first_shard, "total_reads_processed");
        let replies = pipeline(&mut client, requests.clone());
        assert!(replies.iter().skip(1).step_by(2).all(|receivers| *receivers == Reply::Integer(1)), "{replies:?}");
        assert_eq!(heard(&mut subscriber), expected);
        statistic(&mut first_shard, "total_reads_processed") < reads + 20
    });
}

#[test]
fn a_scripts_message_keeps_its_place_among_those_of_other_shards() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let (mut client, mut subscriber) = (weft.client(), subscribe(weft.client()));
    let channel = shards.key_on(1, "channel");
    subscriber.call(&["SSUBSCRIBE", &channel]);
    let script = "redis.call(ARGV[1],ARGV[2],ARGV[3])return(redis.call('INCR',KEYS[1]))";
    let by_script = |command: &str| format!("EVAL {script} 1 k# {command} #");
    let spublish = format!("SPUBLISH {channel}");
    for pair in [
        [by_script("PUBLISH news"), format!("{spublish} #")],
        [by_script(&spublish), "PUBLISH news #".to_owned()],
        [by_script(&spublish), by_script("PUBLISH news")],
    ] {
        // weft may have to learn each script first.
        for _ in 0..3 {
            let requests = (0..10).map(|number| pair[number % 2].replace('#', &number.to_string()));
            pipeline(&mut client, Vec::from_iter(requests.chain(["GET k0".to_owned()])));
            let texts = Vec::from_iter((0..10).map(|_| subscriber.receive().items().unwrap()[2].text().unwrap()));
            assert_eq!(texts.concat(), "0123456789", "{pair:?}");
        }
    }
}
