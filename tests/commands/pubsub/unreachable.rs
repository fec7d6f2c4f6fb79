//! A script or a transaction does not report success while the shard of its message is away.

use super::*;
use crate::support::encode;

const SCRIPT: &str = "redis.call('INCR',KEYS[1])redis.call(ARGV[1],ARGV[2],'x')return(1)";

#[test]
fn a_script_whose_message_is_lost_fails() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let [channel, near, far] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    let calls = [format!("1 {near} PUBLISH news"), format!("1 {near} SPUBLISH {channel}"), format!("2 {near} {far} PUBLISH news")];
    let calls = calls.map(|arguments| format!("EVAL {SCRIPT} {arguments}"));
    for call in &calls {
        client.must_int(call, 1);
    }
    shards.server(0).process().kill();
    let is_lost = |reply: &Reply| matches!(reply, Reply::Error(text) if text.starts_with("UNKNOWN") && text.contains("message"));
    for call in &calls {
        assert!(is_lost(&client.call(call)), "{call}");
        client.send_raw([&encode(call)[..], &encode(&format!("SET {far} 1"))].concat().repeat(4));
        for _ in 0..4 {
            assert!(is_lost(&client.receive()), "pipelined: {call}");
            assert_eq!(client.receive(), Reply::ok());
        }
        client.must_ok("MULTI");
        client.must_queue(&format!("SET {far} 1"));
        client.must_queue(call);
        let replies = client.call("EXEC");
        assert!(matches!(replies.items(), Some([set, script]) if *set == Reply::ok() && is_lost(script)), "{call}: {replies:?}");
        let mut muted = weft.client();
        muted.send_raw(["CLIENT REPLY OFF", "MULTI", call, "EXEC", "CLIENT REPLY ON"].map(encode).concat());
        muted.must_be_closed();
    }
}

#[test]
fn a_transaction_whose_message_cannot_be_sent_applies_nothing() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let [channel, key] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    shards.server(0).process().kill();
    for publish in ["PUBLISH", "SPUBLISH"] {
        client.must_ok("MULTI");
        client.must_queue(&format!("SET {key} 1"));
        client.must_queue(&format!("{publish} {channel} x"));
        client.must_err("EXEC", "UNAVAILABLE");
        client.must_nil(&format!("GET {key}"));
    }
}
