//! Publish and subscribe, through several proxies before several shards.

mod counts;
mod gaps;
mod leaving;
mod refusals;
mod unreachable;

use std::time::{Duration, Instant};

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Server, Shards, Way, Weft, eventually, on_each};

fn message(channel: &str, text: &str) -> Reply {
    Reply::array(["message", channel, text])
}

fn confirmation(word: &str, name: &str, count: i64) -> Reply {
    Reply::Array(vec![word.into(), name.into(), count.into()])
}

/// Runs `test` with two proxies and three channels on three shards, in every mode.
fn everywhere(test: impl Fn(&[Weft; 2], [&str; 3])) {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let proxies = [Weft::start(&shards), Weft::start(&shards)];
        let names = [0, 1, 2].map(|index| shards.key_on(index, "news"));
        test(&proxies, names.each_ref().map(String::as_str));
    }
}

/// Celery reads a result's key after it has sent SUBSCRIBE, without a look at the confirmation, and then waits for the message.
#[test]
fn a_message_reaches_a_client_whose_subscription_is_on_its_way() {
    let shards = Shards::fixed(Flavor::main(), 2);
    for (subscribe, kind) in [("SUBSCRIBE news", "message"), ("PSUBSCRIBE n*", "pmessage")] {
        let proxy = FaultProxy::start(shards.servers()[0].address());
        let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[0]).start();
        let (mut listener, mut publisher, mut other) = (weft.client(), weft.client(), weft.client());
        proxy.set(Way::Requests, "SUBSCRIBE", Fault::Hold);
        listener.send(subscribe);
        proxy.must_spring();
        publisher.send("PUBLISH news text");
        publisher.must_stay_silent(Duration::from_millis(50));
        other.must_bulk("PING x", "x");
        proxy.release();
        assert_eq!(publisher.receive(), Reply::Integer(1), "{subscribe}");
        listener.receive();
        let Reply::Array(message) = listener.receive() else { panic!("a message") };
        assert_eq!((&message[0], message.last().unwrap()), (&kind.into(), &"text".into()));
    }
}

/// One connection subscribes, another reads at once, and another host writes and publishes through its own weft.
#[test]
fn who_reads_a_key_behind_a_subscribe_finds_the_value_or_hears_of_it() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let [weft, elsewhere] = [Weft::setup(&shards).through(&proxy, &shards.servers()[0]).start(), Weft::start(&shards)];
    let (mut reader, mut writer) = (weft.client(), elsewhere.client());
    // In the second case weft has not read the SUBSCRIBE yet, because the command before it is not done.
    for held in ["SUBSCRIBE\r\n$4\r\nnews", "UNSUBSCRIBE\r\n$3\r\nold"] {
        let (key, mut listener) = (shards.key_on(1, &held[..3]), weft.client());
        listener.must_reply("SUBSCRIBE old", confirmation("subscribe", "old", 1));
        proxy.set(Way::Requests, held, Fault::Hold);
        listener.send("UNSUBSCRIBE old");
        listener.send("SUBSCRIBE news");
        proxy.must_spring();
        reader.send(&format!("GET {key}"));
        reader.must_stay_silent(Duration::from_millis(50));
        writer.must_ok(&format!("SET {key} v"));
        writer.must_int("PUBLISH news v", 0);
        proxy.release();
        assert_eq!(reader.receive(), "v".into(), "{held}");
        listener.must_receive("*3\r\n$11\r\nunsubscribe\r\n$3\r\nold\r\n:0\r\n*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
        drop(listener);
        eventually(PATIENCE, "nobody listens", || writer.call("PUBLISH news x") == 0.into());
    }
}

#[test]
fn a_subscribe_that_no_shard_answers_delays_others_once_and_for_a_second() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let (key, mut reader) = (shards.key_on(1, "k"), weft.client());
    reader.must_ok(&format!("SET {key} v"));
    shards.server(0).process().kill();
    for limit in [PATIENCE, Duration::from_millis(500)] {
        let mut listener = weft.client();
        listener.send("SUBSCRIBE news");
        let start = Instant::now();
        reader.must_bulk(&format!("GET {key}"), "v");
        assert!(start.elapsed() < limit, "{:?}", start.elapsed());
        assert!(matches!(listener.receive(), Reply::Error(_)));
    }
}

#[test]
fn a_message_reaches_the_subscribers_of_every_proxy() {
    everywhere(|proxies, channels| {
        let mut listeners: Vec<Client> = (0..6).map(|number| proxies[number % 2].client()).collect();
        for listener in &mut listeners {
            listener.send(&format!("SUBSCRIBE {} {} {}", channels[0], channels[1], channels[2]));
            for (number, channel) in channels.iter().enumerate() {
                assert_eq!(listener.receive(), confirmation("subscribe", channel, number as i64 + 1));
            }
        }
        let mut publishers = [proxies[0].client(), proxies[1].client_resp3()];
        for (number, channel) in channels.iter().enumerate() {
            for publisher in &mut publishers {
                let Reply::Integer(receivers) = publisher.call(&["PUBLISH", channel, "some text"]) else { panic!("a number") };
                // The three subscribers of the publisher's own proxy count separately. Those of the other proxy count as at least one.
                assert!((4..=6).contains(&receivers), "{number}: {receivers}");
            }
            for listener in &mut listeners {
                assert_eq!(listener.receive(), message(channel, "some text"));
                assert_eq!(listener.receive(), message(channel, "some text"));
            }
        }
        drop(listeners);
        for publisher in &mut publishers {
            eventually(PATIENCE, "nobody listens any more", || publisher.call(&["PUBLISH", channels[0], "x"]) == 0.into());
        }
    });
}

#[test]
fn who_is_counted_as_a_receiver_hears_the_message_behind_the_confirmation() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let [mut listener, mut publisher, mut looker, mut other] = [(); 4].map(|()| weft.client());
    listener.must_ok("CLIENT SETNAME subscribe");
    publisher.must_ok("CLIENT SETNAME publish");
    // This opens the connection to the shard. weft checks the connection that it used last first.
    publisher.must_int("PUBLISH nothing x", 0);
    other.call("SUBSCRIBE other");

    shards.server(0).process().pause();
    for (client, command, name) in [(&mut listener, "SUBSCRIBE news more", "subscribe"), (&mut publisher, "PUBLISH news early", "publish")]
    {
        client.send(command);
        let is_sent = |line: &str| line.contains(&format!(" cmd={name} "));
        eventually(PATIENCE, "it is sent", || looker.call("CLIENT LIST").text().unwrap().lines().any(is_sent));
    }
    shards.server(0).process().resume();
    assert_eq!(publisher.receive(), 1.into());
    assert_eq!(listener.receive(), confirmation("subscribe", "news", 1));
    assert_eq!(listener.receive(), confirmation("subscribe", "more", 2));
    assert_eq!(listener.receive(), message("news", "early"));
}

#[test]
fn a_pattern_hears_each_matching_channel_once() {
    everywhere(|proxies, channels| {
        let mut listener = proxies[0].client();
        listener.must_reply("PSUBSCRIBE news*", confirmation("psubscribe", "news*", 1));
        listener.must_reply("PSUBSCRIBE *", confirmation("psubscribe", "*", 2));
        let mut publisher = proxies[1].client();
        for channel in channels {
            publisher.call(&["PUBLISH", channel, "x"]);
            let heard = [listener.receive(), listener.receive()];
            assert!(heard.contains(&Reply::array(["pmessage", "*", channel, "x"])), "{heard:?}");
            assert!(heard.contains(&Reply::array(["pmessage", "news*", channel, "x"])), "{heard:?}");
        }
        let mut own = proxies[0].client();
        own.must_int("PUBSUB NUMPAT", 2);
        own.must_int("PUBLISH elsewhere x", 1);
        own.must_int(&format!("PUBLISH {} x", channels[0]), 2);
        listener.receive();
        listener.receive();
        listener.receive();
        listener.send("PUNSUBSCRIBE");
        listener.receive();
        assert_eq!(listener.receive().items().expect("an array")[2], 0.into());
        eventually(PATIENCE, "no patterns are left", || publisher.call("PUBSUB NUMPAT") == 0.into());
    });
}

#[test]
fn who_has_unsubscribed_is_not_counted() {
    everywhere(|proxies, channels| {
        let (mut listener, mut publisher) = (proxies[0].client(), proxies[1].client());
        for _ in 0..20 {
            listener.send(&format!("SUBSCRIBE {} {}", channels[0], channels[1]));
            (0..2).for_each(|_| drop(listener.receive()));
            listener.must_reply("PSUBSCRIBE news*", confirmation("psubscribe", "news*", 3));
            publisher.must_int(&format!("PUBLISH {} x", channels[0]), 2);
            (0..2).for_each(|_| drop(listener.receive()));
            listener.must_reply("PUNSUBSCRIBE", confirmation("punsubscribe", "news*", 2));
            publisher.must_int("PUBSUB NUMPAT", 0);
            listener.send("UNSUBSCRIBE");
            (0..2).for_each(|_| drop(listener.receive()));
            for channel in channels {
                publisher.must_int(&format!("PUBLISH {channel} x"), 0);
            }
        }
    });
}

#[test]
fn a_shard_that_nobody_listens_to_any_more_is_no_reason_to_complain() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let mut weft = Weft::start(&shards);
    let mut client = weft.client();
    for command in ["SUBSCRIBE news", "UNSUBSCRIBE news"] {
        client.send(command);
        client.receive();
    }
    let mut server = shards.servers()[0].client();
    eventually(PATIENCE, "the connection is asked for a second sign of life", || {
        let stats = server.call("INFO commandstats").text().unwrap();
        let pings = stats.split("cmdstat_ping:calls=").nth(1).and_then(|rest| rest.split(',').next()?.parse::<u32>().ok());
        pings >= Some(2)
    });
    let log = weft.process().log();
    assert!(!log.contains("refuses"), "{log}");
}

#[test]
fn what_a_plain_server_answers_weft_answers_in_the_same_bytes() {
    let server = Server::start(Flavor::main(), &[]);
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let clients = [
            ([server.client(), server.client()], [weft.client(), weft.client()]),
            ([Client::connect_resp3(server.address()), server.client()], [weft.client_resp3(), weft.client()]),
        ];
        for ([mut plain, mut plain_publisher], [mut through, mut publisher]) in clients {
            // The number of replies to each command.
            for (replies, command) in [
                (1, "UNSUBSCRIBE"),
                (1, "PUNSUBSCRIBE"),
                (1, "SUNSUBSCRIBE"),
                (2, "UNSUBSCRIBE a b"),
                (3, "SUBSCRIBE a b a"),
                (1, "PSUBSCRIBE a*"),
                (1, "SSUBSCRIBE s"),
                (1, "GET k"),
                (1, "CLIENT ID x"),
                (1, "MULTI"),
                (1, "PING"),
                (1, "PING hello"),
                (1, "UNSUBSCRIBE b"),
                (1, "PUNSUBSCRIBE a*"),
                (1, "SUNSUBSCRIBE s"),
                (1, "UNSUBSCRIBE"),
                (1, "EXEC"),
                (1, "DISCARD"),
                (1, "SUBSCRIBE"),
                (1, "PUBLISH a"),
                (1, "SUBSCRIBE a"),
                (1, "RESET"),
                (1, "PING"),
                (1, "PUBSUB NUMSUB"),
                (1, "PUBSUB CHANNELS nothing"),
                (1, "PUBSUB NONSENSE"),
                (1, "PUBSUB HELP"),
                (1, "SUBSCRIBE a"),
                (1, "PSUBSCRIBE ?"),
            ] {
                plain.send(command);
                through.send(command);
                for _ in 0..replies {
                    assert_eq!(through.receive(), plain.receive(), "{command} {mode:?}");
                }
            }
            for command in ["PUBLISH a x", "PUBLISH b x", "PUBLISH ab x", "PUBSUB NUMSUB a b", "PUBSUB CHANNELS", "PUBSUB NUMPAT"] {
                assert_eq!(publisher.call(command), plain_publisher.call(command), "{command} {mode:?}");
            }
            assert_eq!([(); 3].map(|()| through.receive()), [(); 3].map(|()| plain.receive()), "{mode:?}");
            drop((plain, through));
            eventually(PATIENCE, "all is forgotten", || {
                publisher.call("PUBSUB CHANNELS") == Reply::Array(Vec::new())
                    && plain_publisher.call("PUBSUB CHANNELS") == Reply::Array(Vec::new())
            });
        }
    }
}

#[test]
fn resp3_clients_do_other_things_while_they_listen() {
    everywhere(|proxies, [channel, ..]| {
        let mut client = proxies[0].client_resp3();
        let heard = |text: &str| Reply::Push(vec!["message".into(), channel.into(), text.into()]);
        client.must_reply(&format!("SUBSCRIBE {channel}"), Reply::Push(vec!["subscribe".into(), channel.into(), 1.into()]));
        client.must_ok("SET k v");
        // The client publishes to itself. The message may come before or after the number, but never inside another reply.
        client.send(&format!("PUBLISH {channel} self"));
        let mut both = [client.receive(), client.receive()];
        both.sort_by_key(|reply| matches!(reply, Reply::Push(_)));
        assert_eq!(both, [1.into(), heard("self")]);
        client.must_ok("MULTI");
        client.must_queue("INCR n");
        client.must_queue(&format!("PUBLISH {channel} committed"));
        client.must_queue("GET k");
        client.send("EXEC");
        assert_eq!(client.receive(), Reply::Array(vec![1.into(), 1.into(), "v".into()]));
        assert_eq!(client.receive(), heard("committed"));
        // A client in a blocking command still receives messages.
        client.send("BLPOP nothing 0");
        proxies[1].client().call(&["PUBLISH", channel, "waiting"]);
        assert_eq!(client.receive(), heard("waiting"));
        proxies[1].client().must_int("RPUSH nothing something", 1);
        assert_eq!(client.receive(), Reply::array(["nothing", "something"]));
    });
}

#[test]
fn who_is_told_of_a_write_finds_it() {
    everywhere(|proxies, channels| {
        let (mut listener, mut reader) = (proxies[0].client(), proxies[0].client());
        listener.send(&format!("SUBSCRIBE {} {} {}", channels[0], channels[1], channels[2]));
        (0..3).for_each(|_| drop(listener.receive()));
        let mut writer = proxies[1].client();
        for number in 0..60 {
            writer.send(&format!("SET key{number} {number}"));
            writer.send(&format!("PUBLISH {} {number}", channels[number % 3]));
        }
        // The messages come in the order of publication, whatever their channels.
        for number in 0..60 {
            assert_eq!(listener.receive(), message(channels[number % 3], &number.to_string()));
            reader.must_bulk(&format!("GET key{number}"), &number.to_string());
        }
    });
}

#[test]
fn many_channels_are_confirmed_in_time_that_grows_as_they_do() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let (mut client, mut other) = (weft.client(), weft.client());
    let names: Vec<String> = (0..20_000).map(|number| format!("user:{number}")).collect();
    let words = |command: &str| [command.to_owned()].into_iter().chain(names.iter().cloned()).collect::<Vec<_>>();
    for (command, word) in [("SUBSCRIBE", "subscribe"), ("UNSUBSCRIBE", "unsubscribe")] {
        client.send(&words(command)[..]);
        for (number, name) in names.iter().enumerate() {
            let count = if word == "subscribe" { number + 1 } else { names.len() - number - 1 };
            assert_eq!(client.receive(), confirmation(word, name, count as i64));
        }
    }
    other.must_int("PUBLISH user:1 text", 0);
}

#[test]
fn a_subscriber_that_does_not_read_is_disconnected() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("limits.client_output_bytes_max", 1024 * 1024).start();
    let (mut slow, mut publisher) = (weft.client(), weft.client());
    slow.must_reply("SUBSCRIBE a", confirmation("subscribe", "a", 1));
    let text = "x".repeat(64 * 1024);
    eventually(PATIENCE, "the slow one is gone", || publisher.call(&["PUBLISH", "a", &text]) == 0.into());
    publisher.must_reply("PING", Reply::Simple("PONG".to_owned()));
}

#[test]
fn a_shard_that_comes_back_is_listened_to_again() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let channel = shards.key_on(1, "news");
    // weft subscribes to channels on the first shard, and to a shard channel on the shard of its slot.
    for (shard, [subscribe, publish, word]) in
        [["SUBSCRIBE", "PUBLISH", "message"], ["SSUBSCRIBE", "SPUBLISH", "smessage"]].into_iter().enumerate()
    {
        let (mut listener, mut publisher) = (weft.client(), weft.client());
        listener.must_reply(&format!("{subscribe} {channel}"), confirmation(&subscribe.to_lowercase(), &channel, 1));
        shards.server(shard).process().kill();
        listener.must_be_closed();
        shards.server(shard).restart();
        listener = counts::listener(&weft, &subscribe.to_lowercase(), &channel);
        eventually(PATIENCE, "somebody hears it again", || publisher.call(&[publish, &channel, "again"]) == 1.into());
        assert_eq!(listener.receive(), Reply::array([word, &channel, "again"]));
    }
}

#[test]
fn changes_of_keys_are_told_from_every_shard_without_wefts_own() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for server in shards.servers() {
            server.client().must_ok("CONFIG SET notify-keyspace-events KEA");
        }
        let weft = Weft::start(&shards);
        let mut writer = weft.client();
        let patterns = ["__key*__:*", "*", "_*e*"];
        let mut listeners = patterns.map(|pattern| {
            let mut listener = weft.client();
            listener.must_reply(&format!("PSUBSCRIBE {pattern}"), confirmation("psubscribe", pattern, 1));
            listener
        });
        let keys = [0, 1, 2].map(|index| shards.key_on(index, "k"));
        let mut named = weft.client();
        let channels = ["__keyevent@0__:set".to_owned(), format!("__keyspace@0__:{}", keys[2])];
        for (number, channel) in channels.iter().enumerate() {
            named.must_reply(&["SUBSCRIBE", channel], confirmation("subscribe", channel, number as i64 + 1));
        }
        writer.must_ok("MULTI");
        keys.iter().for_each(|key| writer.must_queue(&format!("SET {key} v")));
        writer.must_reply("EXEC", Reply::Array(vec![Reply::ok(), Reply::ok(), Reply::ok()]));
        let mut expected: Vec<String> =
            keys.iter().flat_map(|key| [format!("__keyspace@0__:{key} set"), format!("__keyevent@0__:set {key}")]).collect();
        expected.sort_unstable();
        for (listener, pattern) in listeners.iter_mut().zip(patterns) {
            let mut heard: Vec<String> = (0..6)
                .map(|_| listener.receive().items().expect("a message")[2..].iter().filter_map(Reply::text).collect::<Vec<_>>().join(" "))
                .collect();
            heard.sort_unstable();
            assert_eq!(heard, expected, "{pattern} {mode:?}");
        }
        let mut heard: Vec<String> = (0..4).map(|_| named.receive().items().expect("a message")[2].text().expect("a text")).collect();
        heard.sort_unstable();
        let mut expected = [&keys[0], &keys[1], &keys[2], "set"];
        expected.sort_unstable();
        assert_eq!(heard, expected, "{mode:?}");
        named.must_reply("PING", Reply::array(["pong", ""]));
        // All nodes of a cluster pass on a published message, but a client receives it once.
        for channel in ["_me", "_it"] {
            writer.call(&["PUBLISH", channel, "x"]);
            assert_eq!(listeners[1].receive(), Reply::array(["pmessage", "*", channel, "x"]));
        }
    }
}

#[test]
fn a_clients_message_on_a_channel_of_key_events_arrives_once_and_hides_no_event() {
    const CHANNEL: &str = "__keyevent@0__:set";
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 3, &["--notify-keyspace-events", "E$"]);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let mut listeners = [counts::listener(&weft, "subscribe", CHANNEL), counts::listener(&weft, "psubscribe", "__keyevent@*:set")];
        let mut writer = weft.client();
        let keys = [0, 1, 2].map(|index| shards.key_on(index, "k"));
        let mut must_hear = |key: &str| {
            for listener in &mut listeners {
                let heard = listener.receive();
                assert_eq!(heard.items().and_then(<[Reply]>::last), Some(&key.into()), "{mode:?}");
            }
        };
        // A node that has passed this channel's message on has passed on the earlier ones.
        let mut witnesses: Vec<Client> = shards.servers().iter().map(Server::client).collect();
        witnesses.truncate(if mode == Mode::Cluster { 3 } else { 1 });
        for witness in &mut witnesses {
            witness.call("SUBSCRIBE done");
        }
        for key in &keys {
            writer.must_int(&["PUBLISH", CHANNEL, key], 2);
            writer.call(&["EVAL", "redis.call('PUBLISH', ARGV[1], KEYS[1])", "1", key, CHANNEL]);
            writer.call("PUBLISH done x");
            for witness in &mut witnesses {
                witness.receive();
            }
            writer.must_ok(&["SET", key, "v"]);
            for _ in 0..3 {
                must_hear(key);
            }
        }
        listeners[0].must_reply("UNSUBSCRIBE", confirmation("unsubscribe", CHANNEL, 0));
        listeners[1].must_reply("PUNSUBSCRIBE", confirmation("punsubscribe", "__keyevent@*:set", 0));
    }
}

#[test]
fn who_mutes_replies_hears_confirmations_and_messages() {
    everywhere(|proxies, [channel, ..]| {
        for mut listener in [proxies[0].client(), proxies[0].client_resp3()] {
            let mut publisher = proxies[1].client();
            listener.send("CLIENT REPLY OFF");
            listener.send(&format!("SUBSCRIBE {channel}"));
            assert_eq!(listener.receive().items(), confirmation("subscribe", channel, 1).items());
            eventually(PATIENCE, "it listens", || publisher.call(&["PUBLISH", channel, "x"]) != 0.into());
            assert_eq!(listener.receive().items(), message(channel, "x").items());
            listener.send(&format!("UNSUBSCRIBE {channel}"));
            assert_eq!(listener.receive().items(), confirmation("unsubscribe", channel, 0).items());
            listener.send("PING");
            listener.send("CLIENT REPLY ON");
            assert_eq!(listener.receive(), Reply::ok());
        }
    });
}

#[test]
fn what_is_refused_while_a_client_listens_or_mutes_reads_as_from_one_server() {
    on_each(|stage| {
        for connect in [Client::connect, Client::connect_resp3] {
            let [mut through, mut plain] = [stage.weft().address(), stage.alone()].map(connect);
            for (replies, command) in [
                (1, "MULTI"),
                (1, "SSUBSCRIBE s"),
                (1, "SUBSCRIBE c"),
                (1, "EXEC"),
                (1, "EXEC"),
                (1, "UNSUBSCRIBE"),
                (0, "CLIENT REPLY OFF"),
                (1, "SUBSCRIBE c"),
                (0, "GET k"),
                (0, "GET"),
                (0, "EXEC"),
                (1, "UNSUBSCRIBE"),
                (0, "MULTI"),
                (0, "PING"),
                (0, "EXEC"),
                (0, "EXEC"),
                (0, "MULTI"),
                (0, "GET"),
                (0, "EXEC"),
                (1, "CLIENT REPLY ON"),
                (1, "PING"),
            ] {
                through.send(command);
                plain.send(command);
                for _ in 0..replies {
                    assert_eq!(through.receive(), plain.receive(), "{command}");
                }
            }
        }
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn what_a_script_publishes_to_its_own_client_follows_its_reply() {
    let shards = Shards::fixed(Flavor::Valkey, 3);
    let weft = Weft::start(&shards);
    let mut client = Client::connect_resp3(weft.address());
    client.send("SUBSCRIBE c");
    client.must_receive(">3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n");
    for keys in ["0", "1"] {
        client.send(&["EVAL", "redis.call('PUBLISH', 'c', 'm') redis.call('PUBLISH', 'c', 'm') return 7", keys, "k"]);
        client.must_receive(format!(":7\r\n{}", ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nm\r\n".repeat(2)));
    }
}
