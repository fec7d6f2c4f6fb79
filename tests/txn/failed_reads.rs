//! A read fails only with an error that says that nothing was applied, whichever way it has taken.

use crate::support::{Client, Fault, FaultProxy, Flavor, Reply, Shards, Way, Weft, encode};

/// Sends `commands` in one piece, and checks that each is answered by a result or by such an error.
#[track_caller]
fn must_apply_nothing(client: &mut Client, commands: &[String]) {
    client.send_raw(commands.iter().flat_map(|command| encode(&command[..])).collect::<Vec<u8>>());
    for command in commands {
        if let Reply::Error(text) = client.receive() {
            assert!(text.contains("nothing was applied"), "{command} among {commands:?}: {text}");
        }
    }
}

#[test]
fn a_read_whose_reply_is_lost_may_be_sent_again() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[0]).start();
    let near = shards.key_on(0, "marked");
    let far = shards.key_on(1, "far");
    let script = format!("EVAL_RO return(redis.call('GET',KEYS[1])) 1 {near}");
    let reads = [
        script.clone(),
        format!("{script};{script};MGET {near} {far}"),
        format!("EVAL_RO return(redis.call(ARGV[1],KEYS[1])) 1 {near} GET"),
        format!("EVAL_RO return(redis.call('GET',KEYS[1])) 2 {near} {far}"),
        format!("MULTI;{script};PING;EXEC"),
        format!("MULTI;GET {near};EXEC"),
        format!("MULTI;GET {near};EXEC NX {near}"),
        format!("WATCH {near};MULTI;GET {near};EXEC"),
        format!("SUNION {near} {far}"),
        format!("SORT {near} BY weight*"),
        format!("PFCOUNT {near}"),
        format!("XREAD BLOCK 1 STREAMS {near} {far} 0 0"),
    ];
    for read in reads {
        let commands = Vec::from_iter(read.split(';').map(str::to_owned));
        // A script that weft has seen before takes another way.
        for _ in 0..2 {
            let mut client = weft.client();
            proxy.set(Way::Requests, &near, Fault::CutAnswer);
            must_apply_nothing(&mut client, &commands);
            proxy.disarm();
            must_apply_nothing(&mut client, &commands);
        }
    }
}

#[test]
fn a_read_under_locks_that_takes_too_long_may_be_sent_again() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[0]).set("transactions.patience_ms", 100).start();
    let mut client = weft.client();
    client.must_ok("MULTI");
    // No watch notices a change of a stream's consumers, so this read takes locks.
    client.must_queue(&["XPENDING", &shards.key_on(0, "marked"), "group"]);
    client.must_queue(&["GET", &shards.key_on(1, "far")]);
    proxy.set(Way::Requests, "marked", Fault::Hold);
    client.must_err("EXEC", "UNAVAILABLE");
}
