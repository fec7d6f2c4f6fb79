//! A script counts the subscribers of all wefts, as a client does.

use super::{Reply, eval};
use crate::support::{Flavor, Mode, Shards, Weft};

const DELIVER: &str = "local count = redis.call(ARGV[1], ARGV[2], 'hello') \
    if count == 0 then redis.call('RPUSH', KEYS[1], 'hello') end return count";

#[test]
fn a_script_gets_the_number_of_receivers_and_publishes_once() {
    let library = format!("#!lua name=lib\nredis.register_function('deliver', function(KEYS, ARGV) {DELIVER} end)");
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let (weft, other) = (Weft::start(&shards), Weft::start(&shards));
        let mut client = weft.client();
        client.must_bulk(&["FUNCTION", "LOAD", &library], "lib");
        let mut listeners = [(&weft, "SUBSCRIBE news"), (&weft, "SUBSCRIBE news"), (&other, "SUBSCRIBE news"), (&other, "PSUBSCRIBE n?ws")]
            .into_iter()
            .chain([(&other, "PSUBSCRIBE sport*"), (&other, "SSUBSCRIBE local")])
            .map(|(weft, command)| {
                let mut listener = weft.client();
                listener.call(command);
                listener
            })
            .collect::<Vec<_>>();
        for inbox in [0, 1].map(|shard| shards.key_on(shard, "inbox")) {
            for (verb, channel, count) in [
                ("PUBLISH", "nobody", 0),
                ("PUBLISH", "news", 4),
                ("PUBLISH", "sports", 1),
                ("SPUBLISH", "local", 1),
                ("SPUBLISH", "news", 0),
            ] {
                let call = ["EVAL", DELIVER, "1", &inbox, verb, channel];
                client.must_int(&call, count);
                client.must_int(&["FCALL", "deliver", "1", &inbox, verb, channel], count);
                client.must_ok("MULTI");
                client.must_queue(&call);
                client.must_queue(&["LLEN", &inbox]);
                client.must_queue(&["DEL", &inbox]);
                client.must_reply("EXEC", Reply::array([count, if count == 0 { 3 } else { 0 }, (count == 0).into()]));
            }
        }
        client.must_int("PUBLISH news end", 4);
        let texts = [(); 7].map(|()| listeners[0].receive().items().unwrap()[2].text().unwrap());
        assert_eq!(texts, ["hello", "hello", "hello", "hello", "hello", "hello", "end"]);

        for question in ["NUMSUB news nobody", "SHARDNUMSUB local", "NUMPAT", "CHANNELS", "CHANNELS x*", "SHARDCHANNELS", "NUMSUB"] {
            let expected = client.call(&format!("PUBSUB {question}"));
            let words = Vec::from_iter(question.split(' '));
            for keys in [&[][..], &[shards.key_on(1, "k").as_str()]] {
                assert_eq!(eval(&mut client, "return redis.call('PUBSUB', unpack(ARGV))", keys, &words), expected, "{question}");
            }
        }
    }
}

#[test]
fn a_script_that_drops_the_number_runs_once_where_its_key_is() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let key = shards.key_on(1, "k");
    let script = "redis.call('PUBLISH', 'news', 'hello') return redis.call('INCR', KEYS[1])";
    assert_eq!(eval(&mut weft.client(), script, &[&key], &[]), 1.into());
    assert_eq!(["incr", "restore"].map(|command| shards.servers()[1].calls(command)), [1, 0]);
}

#[test]
fn a_script_counts_the_receivers_of_a_channel_that_each_run_names_anew() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let [mut client, mut listener] = [weft.client(), weft.client()];
    for count in [0, 1] {
        for job in ["", "redis.call('SET', 'job:' .. id, 'new')"] {
            // The loop outlasts the millisecond of the ID.
            let script = format!(
                "local id = redis.call('XADD', KEYS[1], '*', 'a', 1) for _ = 1, 300000 do end {job} \
                 return {{ id, redis.call('PUBLISH', 'job:' .. id, 'new') }}"
            );
            let reply = eval(&mut client, &script, &["jobs"], &[]);
            let Some([id, receivers]) = reply.items() else { panic!("{reply:?}") };
            assert_eq!(*receivers, Reply::Integer(count));
            let name = format!("job:{}", id.text().unwrap());
            client.must_int(&["EXISTS", &name], (!job.is_empty()).into());
            if count == 1 {
                assert_eq!(listener.receive().items().unwrap()[2].text(), Some(name));
            }
        }
        listener.call("PSUBSCRIBE job:*");
    }
    client.must_int("XLEN jobs", 4);
}

#[test]
fn a_script_asks_for_subscribers_although_scripts_across_shards_are_rejected() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.multi_key", "reject").start();
    let [mut client, mut listener] = [weft.client(), weft.client()];
    listener.call("SUBSCRIBE news");
    let script = "redis.call('INCR', table.concat({ KEYS[1], 'asked' })) return redis.call('PUBSUB', 'NUMSUB', 'news')[2]";
    assert_eq!(eval(&mut client, script, &["{k}"], &[]), 1.into());
    client.must_bulk("GET {k}asked", "1");
}
