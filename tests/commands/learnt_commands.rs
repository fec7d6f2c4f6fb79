//! Commands that the shards have and weft's table lacks: vector sets, which came with Redis 8.

use crate::support::{Client, Flavor, Mode, Reply, Server, Shards, Weft, library};

/// Runs `test` with keys on each of three servers, whose commands exceed weft's table. It gets a weft before them and a plain server.
fn on_redis_8(test: impl Fn(&Weft, &Server, [&str; 3])) {
    let alone = Server::start(Flavor::Redis8, &[]);
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis8, 3);
        let keys = [0, 1, 2].map(|index| shards.key_on(index, "k"));
        test(&Weft::start(&shards), &alone, keys.each_ref().map(String::as_str));
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn commands_that_only_the_shards_know_go_where_their_keys_are() {
    on_redis_8(|weft, alone, [x, y, z]| {
        for connect in [Client::connect, Client::connect_resp3] {
            let [mut through, mut plain] = [weft.address(), alone.address()].map(connect);
            for command in [
                format!("VADD {x} VALUES 2 1 0 a"),
                format!("vadd {x} VALUES 2 0 1 b"),
                format!("VADD {y} VALUES 2 1 1 c"),
                format!("VSIM {x} VALUES 2 1 0 COUNT 1"),
                format!("VSIM {x} ELE a WITHSCORES"),
                format!("VCARD {y}"),
                format!("VCARD {z}"),
                format!("VEMB {x}"),
                "VCARD".to_owned(),
                "VADD".to_owned(),
                format!("XADD {z} 1-1 f v"),
                format!("XDELEX {z} KEEPREF IDS 1 1-1"),
                format!("XDELEX {z}"),
                "MULTI".to_owned(),
                format!("VADD {x} VALUES 2 1 2 d"),
                format!("VADD {y} VALUES 2 1 2 d"),
                format!("VCARD {x}"),
                "EXEC".to_owned(),
                "NoSuch a b".to_owned(),
                "OBJECT nosuch a".to_owned(),
                "MULTI".to_owned(),
                "NoSuch".to_owned(),
                "EXEC".to_owned(),
                format!("DEL {x} {y} {z}"),
            ] {
                // The errors of Redis 8.8 spell a command as its module does, and leave out an empty list of arguments.
                let said = |client: &mut Client| match client.call(&command) {
                    Reply::Error(text) => Reply::Error(text.to_lowercase().replace(", with args beginning with: ", "")),
                    reply => reply,
                };
                assert_eq!(said(&mut through), said(&mut plain), "{command}");
            }
        }
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn scripts_call_them_with_keys_anywhere() {
    on_redis_8(|weft, alone, [x, y, z]| {
        let [mut through, mut plain] = [weft.address(), alone.address()].map(Client::connect);
        let add = "redis.call('VADD', KEYS[1], 'VALUES', 2, 1, 0, ARGV[1])";
        for call in [
            [&format!("{add} return {{ redis.call('VCARD', KEYS[1]), redis.call('VCARD', KEYS[2]) }}"), "2", x, y, "a"],
            [&format!("return {{ {add}, redis.call('VADD', ARGV[2], 'VALUES', 2, 0, 1, 'c') }}"), "1", x, "b", y],
            ["redis.setresp(3) return { redis.call(ARGV[1], ARGV[2]), redis.call(ARGV[1], KEYS[1]) }", "1", y, "vcard", x],
            ["return { redis.call('VREM', ARGV[1], 'c'), redis.call('EXISTS', ARGV[1], ARGV[2]) }", "1", z, y, x],
            ["return redis.pcall('NOSUCH', ARGV[1]).err", "1", z, y, x],
        ] {
            let call = [&["EVAL"], &call[..]].concat();
            assert_eq!(through.call(&call[..]), plain.call(&call[..]), "{call:?}");
        }
        through.must_err(&["EVAL_RO", add, "2", x, y, "d"], "ERR Write commands are not allowed");
        through.must_int(&format!("VCARD {x}"), 2);
        plain.must_ok("FLUSHALL");
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_write_of_a_learnt_command_waits_for_a_lock() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis8, 2);
        let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 200).start();
        let (mut client, key) = (weft.client(), shards.key_on(1, "k"));
        client.must_int(&format!("VADD {key} VALUES 2 1 0 a"), 1);
        shards.lock(&key, "0000000000000001-1-1-1", u64::MAX / 2);
        client.must_err(&format!("VADD {key} VALUES 2 1 0 b"), "LOCKWAIT");
        client.must_err(&format!("VCARD {key}"), "LOCKWAIT");
        shards.unlock(&key, "0000000000000001-1-1-1");
        client.must_int(&format!("VCARD {key}"), 1);
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn an_unknown_command_is_answered_in_its_place_and_muted_where_the_client_says_so() {
    on_redis_8(|weft, _, [x, ..]| {
        let mut client = weft.client();
        client.send_raw(format!(
            "SET {x} 1\r\nNOSUCH\r\nGET {x}\r\nCLIENT REPLY SKIP\r\nNOSUCH\r\nCLIENT REPLY SKIP\r\nVCARD none\r\nPING\r\n"
        ));
        assert_eq!(client.receive(), Reply::ok());
        assert!(matches!(client.receive(), Reply::Error(text) if text == "ERR unknown command 'NOSUCH', with args beginning with: "));
        assert_eq!(client.receive(), "1".into());
        assert_eq!(client.receive(), Reply::Simple("PONG".to_owned()));
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_needs_the_rights_on_a_key_that_the_shard_names_for_the_command() {
    let denials = |mut client: Client| {
        client.must_ok("ACL SETUSER blind on nopass %W~* +@all");
        client.must_ok("AUTH blind x");
        ["DELEX k", "ARSET k 0 a", "XDELEX k IDS 1 1-1", "XACKDEL k g IDS 1 1-1", "INCREX k", "ARGET k 0"].map(|command| {
            let reply = format!("{:?}", client.call(&format!("EVAL return(redis.call(unpack(ARGV))) 0 {command}")));
            ["NOPERM", "ACL failure", "The user executing the script"].iter().any(|text| reply.contains(text))
        })
    };
    let (plain, shards) = (Shards::fixed(Flavor::Redis8, 1), Shards::fixed(Flavor::Redis8, 2));
    let weft = Weft::start(&shards);
    assert_eq!(denials(plain.servers()[0].client()), [false, false, false, false, true, true]);
    assert_eq!(denials(weft.client()), [false, false, false, false, true, true]);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn no_shard_answers_for_an_index_or_keeps_state_of_all() {
    let module = library("newer").display().to_string();
    let (alone, together) = (["--loadmodule", &module], ["--loadmodule", &module, "coordinator"]);
    for (mode, count, options, is_whole) in [
        (Mode::Static, 1, &alone[..], true),
        (Mode::Static, 2, &together, false),
        (Mode::Cluster, 2, &alone, false),
        (Mode::Cluster, 2, &together, true),
    ] {
        let shards = Shards::start_with(mode, Flavor::main(), count, options);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        for name in ["ft.create", "ft.search", "ft.aggregate"] {
            let reply = client.call(&[name, "people"]);
            let is_refused = matches!(&reply, Reply::Error(text) if text.contains("not known to search together"));
            assert!(if is_whole { matches!(reply, Reply::Integer(_)) } else { is_refused }, "{mode:?} {options:?}: {reply:?}");
            assert_eq!(shards.servers().iter().map(|server| server.calls(name)).sum::<usize>(), usize::from(is_whole));
        }
        client.must_err("HIMPORT SET k fields v", "ERR 'himport' is refused by weft: it keeps state in its connection");
    }
}

#[test]
fn an_unknown_option_of_xread_reaches_one_server_with_all_streams() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let (weft, [x, y]) = (Weft::start(&shards), [0, 1].map(|shard| shards.key_on(shard, "k")));
    for (name, options) in [("xread", "COUNT 9"), ("xread", "BLOCK 10"), ("xreadgroup", "GROUP g c")] {
        let calls = || shards.servers().iter().map(|server| server.calls(name)).sum::<usize>();
        let before = calls();
        weft.client().must_err(&format!("{name} {options} MAXCOUNT 1 STREAMS {x} {y} 0 0"), "ERR syntax error");
        assert_eq!(calls(), before + 1, "{name} {options}");
    }
}
