//! Clients and tools that use the servers without weft while keys move.

use super::*;
use crate::support::{Client, Server};

#[test]
fn whatever_may_write_stops_the_switch_and_a_reader_does_not() {
    let scene = Scene::start(Mode::Static);
    let server = &scene.source.servers()[0];
    let digest = server.client().call(&["SCRIPT", "LOAD", "return redis.call('INCR', 'n')"]).text().unwrap();
    server.client().must_bulk(&["FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() return 1 end)"], "l");
    for commands in [&[&*format!("EVALSHA {digest} 0")][..], &["FCALL f 0"], &["MULTI", "INCR n", "GET n"]] {
        let mut past = server.client();
        commands.iter().for_each(|command| drop(past.call(*command)));
        scene.operator.must_fail(SWITCH, &past.local_address().to_string());
    }
    // The server never lists a write as the last command of this client.
    let mut past = server.client();
    let (address, mut run) = (past.local_address().to_string(), scene.operator.begin(SWITCH));
    while run.exit_status().is_none() {
        past.send_raw(b"INCR n\r\nGET n\r\n");
        assert!(matches!([past.receive(), past.receive()], [Reply::Integer(_), _]));
    }
    assert!(!run.must_exit().success() && run.log().contains(&address), "{}", run.log());
    past.must_int("EVAL_RO return(1) 0", 1);
    scene.operator.must_run(SWITCH);
    scene.weft.client().must_reply("GET n", past.call("GET n"));
}

/// A connection that `server` lists as an online replica without a port.
fn stream_reader(server: &Server) -> Client {
    let mut tool = server.client();
    tool.send("PSYNC ? -1");
    eventually(PATIENCE, "it is online", || server.client().call("INFO replication").text().unwrap().contains("port=0,state=online"));
    tool
}

#[test]
fn no_switch_waits_for_a_tool_that_reads_the_replication_stream() {
    let [source, added, target] = [(); 3].map(|()| Shards::fixed(Flavor::main(), 1));
    let (operator, _tools) = (Operator::of(&source), [&source, &added, &target].map(|shards| stream_reader(&shards.servers()[0])));
    let mut past = source.servers()[0].client();
    fill(&mut past);
    let told = operator.must_run(&format!("reshard --add s1={} --weights s0=9 --hold-ms 5000", added.servers()[0].address()));
    assert!(told.contains(&format!("clients bypass weft, such as {}", past.local_address())), "{told}");
    drop(past);
    operator.must_run(&format!("{} --switch --hold-ms 5000", to(&target)));
    must_be_filled(&mut target.servers()[0].client());
}

#[test]
fn a_tool_does_not_confirm_in_place_of_a_replica() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let (operator, mut replica) = (Operator::of(&source), target.follower_of(0));
    let (_mover, mut tool) = (operator.until(&to(&target), FOLLOWS), stream_reader(&target.servers()[0]));
    tool.send("REPLCONF ACK 1000000000");
    replica.process().pause();
    operator.must_fail(SWITCH, "is behind or gone");
    replica.process().resume();
    operator.must_run(SWITCH);
}
