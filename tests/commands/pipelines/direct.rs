//! Proven scripts and MULTIs of one participant on the direct route.

use super::{COUNT, OWNER, counts, keys, pipeline, random_request, send, setup, statistic};
use crate::support::{Administered, Client, Flavor, Mode, PATIENCE, Reply, Shards, eventually, reserved_port};

const DIRECT_CALLS: &str = "weft_ways_total{way=\"direct_call\"}";

/// A weft without an order between keys, which takes the direct route whenever it can.
fn unordered(shards: &Shards) -> Administered {
    Administered::with(setup(shards, "none").env("WEFT_WAYS", "direct_calls=on"))
}

/// A client that is past its slow start, of shards that have the script.
fn warm_client(shards: &Shards, weft: &Administered) -> Client {
    let mut client = weft.weft.client();
    let keys = keys(shards, "warm", 30);
    eventually(PATIENCE, "a whole pipeline takes the direct route", || {
        let before = weft.metric(DIRECT_CALLS);
        pipeline(&mut client, counts(&keys));
        weft.metric(DIRECT_CALLS) == before + 30.0
    });
    client
}

#[test]
fn scripts_share_their_framing_and_need_no_delimiter() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = unordered(&shards);
        let mut client = warm_client(&shards, &weft);
        let calls = |name| shards.servers().iter().map(|server| server.calls(name)).sum::<usize>();
        let [echoes, multis] = ["echo", "multi"].map(calls);
        assert_eq!(pipeline(&mut client, counts(&keys(&shards, "k", 90))), vec![Reply::Integer(1); 90]);
        assert_eq!(calls("echo"), echoes);
        assert!(calls("multi") - multis < 45);
    }
}

#[test]
fn pipelined_transactions_get_their_own_replies_whatever_their_size() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = unordered(&shards);
        let mut client = weft.weft.client();
        let keys = keys(&shards, "k", 12);
        let value = |number: usize| number.to_string().repeat(if number % 4 == 1 { 100_000 } else { 1 });
        eventually(PATIENCE, "all transactions take the direct route", || {
            for (number, key) in keys.iter().enumerate() {
                client.must_ok(&["SET", key, &value(number)]);
            }
            let before = weft.metric(DIRECT_CALLS);
            let replies = pipeline(&mut client, keys.iter().map(|key| format!("MULTI; GETDEL {key}; INCR {key}; EXEC")));
            for (number, replies) in replies.chunks(4).enumerate() {
                assert!(replies[3] == Reply::array([value(number).as_str().into(), Reply::Integer(1)]), "{mode:?}, {number}");
            }
            weft.metric(DIRECT_CALLS) == before + 12.0
        });
    }
}

#[test]
fn nothing_passes_a_request_that_waits_for_the_same_key() {
    let script = format!("EVAL {COUNT} 1 @");
    let kinds = [&script, "INCR @", "MULTI; INCR @; EXEC"];
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = unordered(&shards);
        let mut client = warm_client(&shards, &weft);
        let mut other = weft.weft.client();
        for (tag, (first, second)) in kinds.iter().flat_map(|first| kinds.map(|second| (first, second))).enumerate() {
            let [locked, free] = ["locked", "free"].map(|name| format!("{{{tag}}}{name}"));
            shards.lock(&locked, OWNER, u64::MAX / 2);
            let before = statistic(&mut other, "lock_waits");
            let sent = send(&mut client, [first.replace('@', &locked), second.replace('@', &free)]);
            eventually(PATIENCE, "the first request waits", || statistic(&mut other, "lock_waits") > before + 8);
            other.must_nil(&["GET", &free]);
            shards.unlock(&locked, OWNER);
            assert_eq!((0..sent).map(|_| client.receive()).find(|reply| matches!(reply, Reply::Error(_))), None);
            other.must_reply(&["MGET", &locked, &free], Reply::array(["1", "1"]));
        }
    }
}

#[test]
fn a_mixture_is_answered_as_by_one_server_while_shards_lose_their_scripts() {
    let plain = Shards::start(Mode::Static, Flavor::main(), 1);
    let mut rng = fastrand::Rng::with_seed(7);
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = unordered(&shards);
        let mut client = weft.weft.client();
        let mut reference = plain.servers()[0].client();
        reference.must_ok("FLUSHALL");
        for round in 0..120 {
            let requests = Vec::from_iter((0..12).map(|_| random_request(&mut rng, &[0, 1, 2, 2, 4, 5, 7], [8, 200][round % 2])));
            if round % 7 == 6 {
                shards.servers()[round % 3].client().must_ok("SCRIPT FLUSH");
            }
            assert_eq!(pipeline(&mut client, requests.clone()), pipeline(&mut reference, requests.clone()), "{mode:?}: {requests:#?}");
        }
        assert!(weft.metric(DIRECT_CALLS) > 0.0);
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_line_break_in_a_reply_cannot_answer_the_next_request() {
    let scripts = [
        "\n\nerror(ARGV[1])",
        "\nerror({err = ARGV[1]})",
        "error(redis.error_reply(ARGV[1]))",
        "\nassert(false, ARGV[1])",
        "return {err = ARGV[1]}",
        "return {{ok = ARGV[1]}, {err = ARGV[1]}, {big_number = ARGV[1]}}",
        "\n\n\nreturn redis.call('EXPIRE', KEYS[1], 1, ARGV[1])",
    ];
    for (mode, flavor) in [(Mode::Static, Flavor::Redis7), (Mode::Cluster, Flavor::Redis8), (Mode::Static, Flavor::Valkey)] {
        let shards = Shards::start(mode, flavor, 3);
        let weft = unordered(&shards);
        let mut client = weft.weft.client_resp3();
        let mut server = Client::connect_resp3(shards.servers()[0].address());
        let key = shards.key_on(0, "k");
        for script in scripts {
            server.send(&["EVAL", script, "1", &key, "X y  +forged  $9 z"]);
            let expected = server.receive_frame();
            let before = weft.metric(DIRECT_CALLS);
            eventually(PATIENCE, script, || {
                client.send(&["EVAL", script, "1", &key, "X y\r\n+forged\r\n$9 z"]);
                assert_eq!(client.receive_frame().escape_ascii().to_string(), expected.escape_ascii().to_string(), "{flavor:?}");
                weft.metric(DIRECT_CALLS) > before + 1.0
            });
        }
    }
}

#[test]
fn a_replica_runs_no_script_even_if_that_would_only_read() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Administered::with(setup(&shards, "all").set("transactions.lock_wait_timeout_ms", 500));
    let mut client = weft.weft.client();
    let call = format!("EVAL return(redis.call('STRLEN',KEYS[1])) 1 {}", shards.key_on(1, "k"));
    eventually(PATIENCE, "the script takes the direct route", || {
        client.must_int(&call, 0);
        weft.metric(DIRECT_CALLS) > 0.0
    });
    let server = &shards.servers()[1];
    let before = server.calls("strlen");
    let (port, _reservation) = reserved_port();
    server.client().must_ok(&format!("REPLICAOF 127.0.0.1 {port}"));
    let reply = client.call(&call);
    assert!(matches!(&reply, Reply::Error(text) if !text.starts_with("UNKNOWN")), "{reply:?}");
    assert_eq!(server.calls("strlen"), before);
}

#[test]
fn a_killed_script_names_its_own_line() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").start();
    let mut server = shards.servers()[1].client();
    server.must_ok("CONFIG SET busy-reply-threshold 10");
    let mut client = weft.client();
    let script = "\n\nwhile ARGV[1] do end";
    let key = shards.key_on(1, "k");
    client.must_nil(&["EVAL", script, "1", &key]);
    client.send(&["EVAL", script, "1", &key, "spin"]);
    eventually(PATIENCE, "the script is killed", || server.call("SCRIPT KILL") == Reply::ok());
    let digest = sha1_smol::Sha1::from(script).digest();
    let dots = if Flavor::main() == Flavor::Valkey { "." } else { "..." };
    client.must_receive(format!("-ERR Script killed by user with SCRIPT KILL{dots} script: {digest}, on @user_script:3.\r\n"));
}
