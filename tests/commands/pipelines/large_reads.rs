//! A write keeps its reply, however large the replies to the reads beside it have become.

use super::{OWNER, keys, pipeline, send, setup, statistic};
use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, encode, eventually};

const POP: &str = "EVAL return(redis.call('LPOP',KEYS[1])) 1";
const MEMORY: u64 = 128 << 20;

/// So many replies of this size do not fit into weft's memory together.
const READS: usize = 56;
const SIZE: usize = 2_000_000;

fn must_receive_large(client: &mut Client) {
    fn size(reply: &Reply) -> usize {
        match reply {
            Reply::Bulk(value) => value.len(),
            Reply::Array(items) => items.iter().map(size).sum(),
            _ => 0,
        }
    }
    let reply = client.receive();
    assert!(size(&reply) >= SIZE, "{reply:?}");
}

/// Lets weft expect small replies to `requests`.
fn warm_up(client: &mut Client, requests: &[String]) {
    for _ in 0..7 {
        pipeline(client, requests.to_vec());
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn a_pop_keeps_its_job_before_reads_of_any_kind() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).within(MEMORY).start();
    for (grow, read) in [
        ("XADD {q}v * f", "XREAD STREAMS {q}v 0"),
        ("SET {q}v", "EVAL_RO return(redis.call('GET',KEYS[1])) 1 {q}v"),
        ("ZADD {q}v 1", "ZRANGE {q}v 0 -1 WITHSCORES"),
    ] {
        let mut client = weft.client();
        let mut requests = vec![read.to_owned(); READS];
        requests.insert(0, format!("{POP} {{q}}jobs"));
        warm_up(&mut client, &requests);
        pipeline(&mut client, [format!("RPUSH {{q}}jobs job; {grow} {}", "x".repeat(SIZE))]);
        send(&mut client, requests);
        assert_eq!(client.receive(), "job".into(), "{read}");
        for _ in 0..READS {
            must_receive_large(&mut client);
        }
        client.must_int("DEL {q}v", 1);
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn a_read_that_can_never_fit_fails_alone() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).set("transactions.lock_wait_timeout_ms", 10);
    let weft = weft.within(MEMORY).start();
    let mut client = weft.client();
    // This loads weft's script for plain commands, without which the chain would end before the read.
    pipeline(&mut client, ["MULTI; LPOP jobs; EXEC; GET value".to_owned()]);
    let requests = [format!("{POP} jobs; GET value; {POP} jobs")];
    warm_up(&mut client, &requests);
    client.must_int("RPUSH jobs first second", 2);
    client.must_int("SETRANGE value 109999999 x", 110_000_000);
    send(&mut client, requests);
    assert_eq!(client.receive(), "first".into());
    assert!(matches!(client.receive(), Reply::Error(_)));
    assert_eq!(client.receive(), "second".into());
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn a_group_that_holds_its_keys_answers_reads_that_have_grown() {
    for (mode, grow, read) in [(Mode::Static, "XADD log * f", "XREAD STREAMS log 0"), (Mode::Cluster, "SET {log}v", "GET {log}v")] {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).within(MEMORY).start();
        let mut client = weft.client();
        let queues = keys(&shards, "jobs", 6);
        let mut requests = Vec::from_iter(queues.iter().map(|queue| format!("{POP} {queue}")));
        requests.extend(vec![read.to_owned(); READS]);
        requests.push("INCR {log}count".to_owned());
        warm_up(&mut client, &requests);
        pipeline(&mut client, queues.iter().map(|queue| format!("RPUSH {queue} job")));
        pipeline(&mut client, [format!("{grow} {}", "x".repeat(SIZE))]);
        send(&mut client, requests);
        for _ in &queues {
            assert_eq!(client.receive(), "job".into());
        }
        for _ in 0..READS {
            must_receive_large(&mut client);
        }
        assert_eq!(client.receive(), Reply::Integer(8));
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn writes_that_are_sent_again_after_a_lock_keep_their_replies() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).within(MEMORY).start();
    let [mut client, mut other] = [weft.client(), weft.client()];
    let [count, value] = ["count", "value"].map(|name| shards.key_on(0, name));
    let mut requests = vec![format!("INCR {count}"); 23];
    requests.extend(vec![format!("GET {value}"); READS]);
    warm_up(&mut client, &requests);
    shards.lock(&count, OWNER, u64::MAX / 2);
    send(&mut client, requests);
    eventually(PATIENCE, "the first write waits", || statistic(&mut other, "lock_waits") > 0);
    shards.servers()[0].client().must_ok(&["SET", &value, &"x".repeat(SIZE)]);
    shards.unlock(&count, OWNER);
    for number in 162..185 {
        assert_eq!(client.receive(), Reply::Integer(number));
    }
    for _ in 0..READS {
        must_receive_large(&mut client);
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn a_batch_with_a_delimiter_is_split_among_its_requests() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).within(MEMORY).start();
    let mut client = weft.client();
    let mut requests = vec!["LPOP {q}jobs".to_owned()];
    requests.extend(vec!["GET {q}value".to_owned(); READS]);
    warm_up(&mut client, &requests);
    client.must_int("RPUSH {q}jobs job", 1);
    client.must_int(&format!("SETRANGE {{q}}value {} x", SIZE - 1), SIZE as i64);
    // A server might repeat the line break in an error, so this request gets a delimiter.
    let mut bytes = encode(&["HINCRBYFLOAT", "{q}sums", "two\r\nlines", "1"]);
    bytes.extend(requests.iter().flat_map(|request| encode(request.as_str())));
    client.send_raw(bytes);
    assert_eq!([client.receive(), client.receive()], ["1".into(), "job".into()]);
    for _ in 0..READS {
        must_receive_large(&mut client);
    }
}

#[test]
fn reads_between_scripts_keep_the_form_of_their_replies() {
    let reads = "HGETALL h; HMGET h f none; SMEMBERS s; ZRANGE z 0 -1 WITHSCORES; ZRANGE none 0 -1 WITHSCORES; MGET none far; HGETALL s";
    let mut reads = Vec::from_iter(reads.split("; "));
    reads.extend(["SRANDMEMBER s 1", "MULTI; HGETALL h; PEXPIRETIME far; EXEC", "MULTI; PEXPIRETIME far; HGETALL h; EXEC"]);
    let requests = Vec::from_iter(reads.iter().map(|read| format!("{POP} none; {read}")));
    for flavor in Flavor::usual() {
        let shards = Shards::start(Mode::Static, flavor, 1);
        let weft = setup(&shards, "all").start();
        pipeline(&mut weft.client(), ["HSET h f 1 e 2; SADD s m; ZADD z 0.1 a inf b; SET far 1 PXAT 9007199254740993".to_owned()]);
        for connect in [Client::connect, Client::connect_resp3] {
            let mut client = connect(weft.address());
            warm_up(&mut client, &requests);
            assert_eq!(pipeline(&mut client, requests.clone()), pipeline(&mut connect(shards.servers()[0].address()), requests.clone()));
        }
    }
}

#[test]
fn reads_between_scripts_share_their_round_trip_at_a_new_server() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = setup(&shards, "all").set("isolation", "relaxed").start();
    let mut client = weft.client();
    // The first pipelines load scripts, and a slow link ends its chain.
    eventually(PATIENCE, "the pipeline takes few chains", || {
        let before = shards.servers()[0].calls("exec");
        pipeline(&mut client, vec![format!("{POP} jobs; GET value; ZRANGE ranks 0 -1 WITHSCORES"); 16]);
        shards.servers()[0].calls("exec") - before < 8
    });
}

#[test]
fn large_reads_between_writes_reach_the_nodes_of_a_cluster_a_few_at_a_time() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).start();
    let mut client = weft.client();
    let value = shards.key_on(0, "value");
    let copies = Vec::from_iter((0..4).map(|number| shards.key_on(0, &format!("{value}{number}"))));
    let counters = keys(&shards, "count", READS);
    let requests = Vec::from_iter(counters.iter().zip(copies.iter().cycle()).map(|(counter, key)| format!("INCR {counter}; GET {key}")));
    warm_up(&mut client, &requests);
    for key in &copies {
        client.must_ok(&["SET", key, &"x".repeat(SIZE)]);
    }
    send(&mut client, requests);
    for _ in 0..READS {
        assert_eq!(client.receive(), Reply::Integer(8));
        must_receive_large(&mut client);
    }
    let memory = shards.servers()[0].client().call("INFO memory").text().unwrap();
    let peak: usize = memory.lines().find_map(|line| line.strip_prefix("used_memory_peak:")?.parse().ok()).unwrap();
    assert!(peak < READS * SIZE / 2, "{peak}");
}

#[test]
fn reads_are_answered_although_their_replies_together_pass_an_output_limit() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 3, &["--client-output-buffer-limit", "normal 12mb 0 0"]);
        let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).start();
        let values = keys(&shards, "value", 3);
        for key in &values {
            weft.client().must_ok(&["SET", key, &"x".repeat(SIZE)]);
        }
        for write_count in [0, 6] {
            let mut client = weft.client();
            let writes = keys(&shards, "count", write_count).into_iter().map(|key| format!("INCR {key}"));
            send(&mut client, writes.chain(values.iter().cycle().take(30).map(|key| format!("GET {key}"))));
            for _ in 0..write_count {
                assert_eq!(client.receive(), Reply::Integer(1));
            }
            for _ in 0..30 {
                must_receive_large(&mut client);
            }
        }
    }
}
