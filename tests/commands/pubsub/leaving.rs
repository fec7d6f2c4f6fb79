//! A subscriber that PUBLISH has counted gets the message, however soon it leaves.

use super::counts::listener;
use super::*;
use crate::support::encode;

/// One shard, and a weft with one worker that reaches it through a proxy.
fn start() -> (Shards, FaultProxy, Weft) {
    let shards = Shards::fixed(Flavor::main(), 1);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let setup = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", PATIENCE.as_millis());
    let weft = setup.through(&proxy, &shards.servers()[0]).start();
    (shards, proxy, weft)
}

/// Sends `command`, and waits until weft has read it.
fn begin(client: &mut Client, command: &str) {
    client.send_raw([encode("PING"), encode(command)].concat());
    assert_eq!(client.receive(), Reply::array(["pong", ""]));
}

#[test]
fn a_message_on_its_way_comes_before_the_end_of_the_subscription() {
    let (_shards, proxy, weft) = start();
    let mut publisher = weft.client();
    for (subscribe, publish) in [("subscribe", "PUBLISH"), ("psubscribe", "PUBLISH"), ("ssubscribe", "SPUBLISH")] {
        let unsubscribe = subscribe.replace("subscribe", "unsubscribe");
        let ends = [(&*unsubscribe, None), ("RESET", Some(Reply::Simple("RESET".into()))), ("QUIT", Some(Reply::ok()))];
        for (end, reply) in ends {
            let name = format!("{subscribe}-{end}");
            // The shard is not told when the first of them leaves a pattern.
            let mut listeners = vec![listener(&weft, subscribe, &name), listener(&weft, subscribe, &name)];
            while let Some(mut leaving) = listeners.pop() {
                proxy.set(Way::Replies, "last words", Fault::Hold);
                publisher.must_int(&[publish, &name, "last words"], listeners.len() as i64 + 1);
                proxy.must_spring();
                begin(&mut leaving, end);
                proxy.release();
                for client in listeners.iter_mut().chain([&mut leaving]) {
                    let heard = client.receive();
                    assert_eq!(heard.items().and_then(<[Reply]>::last), Some(&"last words".into()), "{name}: {heard:?}");
                }
                assert_eq!(leaving.receive(), reply.clone().unwrap_or_else(|| confirmation(end, &name, 0)));
            }
            publisher.must_int(&[publish, &name, "unheard"], 0);
        }
    }
}

#[test]
fn who_is_counted_for_a_message_that_has_not_reached_its_shard_waits_for_it() {
    let (_shards, proxy, weft) = start();
    let mut publisher = weft.client();
    // The first PUBLISH asks for the subscribers of other wefts. One that follows soon takes the direct route.
    for name in ["first", "second"] {
        let mut listeners = [(); 2].map(|()| listener(&weft, "psubscribe", name));
        proxy.set(Way::Requests, "last words", Fault::Hold);
        publisher.send(&["PUBLISH", name, "last words"]);
        proxy.must_spring();
        for leaving in &mut listeners {
            begin(leaving, "PUNSUBSCRIBE");
        }
        proxy.release();
        assert_eq!(publisher.receive(), 2.into());
        for leaving in &mut listeners {
            assert_eq!(leaving.receive(), Reply::array(["pmessage", name, name, "last words"]));
            assert_eq!(leaving.receive(), confirmation("punsubscribe", name, 0));
        }
        publisher.must_int("PUBLISH other x", 0);
    }
}
