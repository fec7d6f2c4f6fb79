//! Many clients wait for the same keys: what that costs, and who is served first.

use super::*;

/// Clients that have sent `commands`, one after the other, and wait.
fn queue_up(weft: &Weft, commands: impl IntoIterator<Item = String>) -> Vec<Client> {
    let mut other = weft.client();
    let wait = |(count, command): (i64, String)| {
        let mut waiter = weft.client();
        waiter.send(&command);
        until_blocked(&mut other, count);
        waiter
    };
    (1..).zip(commands).map(wait).collect()
}

/// XREADGROUP's reply with the entry `<id>-0` of `stream`.
fn entry(stream: &str, id: usize) -> Reply {
    let entries = Reply::array([Reply::array([format!("{id}-0").as_str().into(), Reply::array(["f", "v"])])]);
    Reply::array([Reply::array([stream.into(), entries])])
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn one_push_serves_a_crowd_that_waits_for_several_keys() {
    const CROWD: usize = 300;
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let mut weft = Weft::setup(&shards).within(1 << 30).start();
        let [a, b, c] = [0, 1, 2].map(|index| shards.key_on(index, "k"));
        let mut writer = weft.client();
        let members: Vec<String> = (0..CROWD).map(|number| format!("{number} {number}")).collect();
        let (push, add) = (format!("LPUSH {a}{}", " v".repeat(CROWD)), format!("ZADD {a} {}", members.join(" ")));
        for (pop, write) in [("BRPOP KEYS TIME", &push), ("BZMPOP TIME 3 KEYS MIN", &add)] {
            let keys = [format!("{a} {b} {c}"), format!("{b} {a} {c}"), format!("{a} {a} {a}")];
            let wait = |number: usize, time| {
                let mut waiter = weft.client();
                waiter.send(&pop.replace("KEYS", &keys[number % 3]).replace("TIME", time));
                waiter
            };
            // Among those that stay are as many that time out, and as many that disconnect.
            let mut all: Vec<[Client; 3]> = (0..CROWD).map(|number| ["0.05", "0", "0"].map(|time| wait(number, time))).collect();
            all.iter_mut().for_each(|[impatient, ..]| assert_eq!(impatient.receive(), Reply::NilArray));
            until_blocked(&mut writer, 2 * CROWD as i64);
            let mut waiters: Vec<Client> = all.into_iter().map(|[_, _, staying]| staying).collect();
            until_blocked(&mut writer, CROWD as i64);
            writer.must_int(write, CROWD as i64);
            waiters.iter_mut().for_each(|waiter| assert_eq!(waiter.receive().items().unwrap()[0], a.as_str().into()));
            writer.must_int(&format!("EXISTS {a}"), 0);
        }
        assert!(weft.process().memory_peak() < 200 << 20);
    }
}

#[test]
fn consumers_of_a_group_are_served_in_the_order_of_their_arrival() {
    everywhere(|weft, [a, b, _]| {
        let mut writer = weft.client();
        for (key, group) in [(a, "g"), (b, "g"), (a, "other")] {
            writer.must_ok(&format!("XGROUP CREATE {key} {group} $ MKSTREAM"));
        }
        let streams = [format!("{a} >"), format!("{b} {a} > >")];
        let consumers = (0..12).map(|number| format!("XREADGROUP GROUP g c{number} BLOCK 0 STREAMS {}", streams[number % 2]));
        let others = [format!("XREADGROUP GROUP other me BLOCK 0 STREAMS {a} >"), format!("XREAD BLOCK 0 STREAMS {a} 0")];
        let mut waiters = queue_up(weft, consumers.chain(others));
        let mut others = waiters.split_off(12);

        // A consumer that is behind others gets its errors, its history and its time-out.
        for mut late in [weft.client(), weft.client_resp3()] {
            late.must_err(&format!("XREADGROUP GROUP g late COUNT x BLOCK 0 STREAMS {a} >"), "ERR value is not an integer");
            late.must_err(&format!("XREADGROUP GROUP g late BLOCK 0 STREAMS {a} none > >"), "NOGROUP");
            assert!(!matches!(late.call(&format!("XREADGROUP GROUP g late BLOCK 0 STREAMS {a} 0")), Reply::Nil | Reply::NilArray));
            assert!(matches!(late.call(&format!("XREADGROUP GROUP g late BLOCK 10 STREAMS {a} {b} > >")), Reply::Nil | Reply::NilArray));
        }

        // The second consumer is the first at this stream.
        writer.must_bulk(&format!("XADD {b} 1 f v"), "1-0");
        assert_eq!(waiters.remove(1).receive(), entry(b, 1));
        (1..=waiters.len()).for_each(|id| writer.send(&format!("XADD {a} {id} f v")));
        for (id, waiter) in (1..).zip(&mut waiters) {
            assert_eq!(waiter.receive(), entry(a, id));
        }
        assert_eq!(others[0].receive(), entry(a, 1));
        assert!(others[1].receive().items().is_some());
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn consumers_keep_their_order_when_another_proxy_writes_and_all_hear_that_their_group_is_gone() {
    let shards = Shards::fixed(Flavor::Valkey, 2);
    let (weft, other) = (Weft::start(&shards), Weft::start(&shards));
    let mut writer = other.client();
    writer.must_ok("XGROUP CREATE s g $ MKSTREAM");
    let mut waiters = queue_up(&weft, (0..15).map(|number| format!("XREADGROUP GROUP g c{number} COUNT 1 BLOCK 0 STREAMS s >")));
    writer.must_nil(&["EVAL", "for id = 1, 10 do redis.call('XADD', KEYS[1], id, 'f', 'v') end", "1", "s"]);
    for (id, mut waiter) in (1..).zip(waiters.drain(..10)) {
        assert_eq!(waiter.receive(), entry("s", id));
    }
    writer.must_int("XGROUP DESTROY s g", 1);
    waiters.iter_mut().for_each(|waiter| assert!(waiter.receive().text().unwrap().starts_with("NOGROUP No such key 's'")));
}

#[test]
fn a_consumer_that_also_waits_for_a_dead_shard_holds_no_other_up() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let (weft, [a, b]) = (Weft::start(&shards), [0, 1].map(|index| shards.key_on(index, "k")));
    let mut writer = weft.client();
    [&a, &b].iter().for_each(|key| writer.must_ok(&format!("XGROUP CREATE {key} g $ MKSTREAM")));
    let streams = [format!("{b} >"), format!("{b} {a} > >"), format!("{a} >")];
    let mut waiters = queue_up(&weft, streams.map(|streams| format!("XREADGROUP GROUP g me COUNT 1 BLOCK 0 STREAMS {streams}")));
    // The second consumer gets its turn at both streams only now, so the death interrupts no transaction of its.
    shards.server(1).process().kill();
    drop(waiters.remove(0));
    until_blocked(&mut writer, 2);
    for (id, waiter) in (1..).zip(&mut waiters) {
        writer.must_bulk(&format!("XADD {a} {id} f v"), &format!("{id}-0"));
        assert_eq!(waiter.receive(), entry(&a, id));
    }
}

#[test]
fn a_consumer_that_also_waits_for_a_frozen_shard_holds_no_other_up() {
    for is_own in [true, false] {
        let mut shards = Shards::fixed(Flavor::main(), 2);
        let proxy = FaultProxy::start(shards.servers()[1].address());
        let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[1]).set("upstream.reply_timeout_ms", 60_000).start();
        let (mut writer, [a, b]) = (weft.client(), [0, 1].map(|index| shards.key_on(index, "k")));
        [&a, &b].iter().for_each(|key| writer.must_ok(&format!("XGROUP CREATE {key} g $ MKSTREAM")));
        let streams = [format!("{a} {b} > >"), format!("{a} >")];
        let mut waiters = queue_up(&weft, streams.map(|streams| format!("XREADGROUP GROUP g me COUNT 1 BLOCK 0 STREAMS {streams}")));
        // The first consumer is in a look, not in a transaction, when the shard stops.
        proxy.set(Way::Requests, "XREVRANGE", Fault::Hold);
        proxy.must_spring();
        shards.server(1).process().pause();
        let mut writer = if is_own { writer } else { shards.servers()[0].client() };
        (1..=2).for_each(|id| writer.must_bulk(&format!("XADD {a} {id} f v"), &format!("{id}-0")));
        (1..).zip(&mut waiters).for_each(|(id, waiter)| assert_eq!(waiter.receive(), entry(&a, id)));
    }
}

#[test]
fn a_consumer_beside_a_frozen_shard_comes_back_to_a_shard_that_was_late() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let [late, frozen] = [0, 1].map(|index| FaultProxy::start(shards.servers()[index].address()));
    let setup = Weft::setup(&shards).through(&late, &shards.servers()[0]).through(&frozen, &shards.servers()[1]);
    let (weft, [a, b]) = (setup.set("upstream.reply_timeout_ms", 60_000).start(), [0, 1].map(|index| shards.key_on(index, "k")));
    [&a, &b].iter().for_each(|key| weft.client().must_ok(&format!("XGROUP CREATE {key} g $ MKSTREAM")));
    let mut waiter = queue_up(&weft, [format!("XREADGROUP GROUP g me BLOCK 0 STREAMS {a} {b} > >")]).remove(0);
    frozen.set(Way::Requests, "XREVRANGE", Fault::Hold);
    frozen.must_spring();
    shards.server(1).process().pause();
    waiter.must_stay_silent(std::time::Duration::from_millis(300));
    // The write wakes the consumer, whose try finds the shard two seconds late.
    late.set(Way::Replies, "+stream\r\n", Fault::Hold);
    let mut writer = weft.client();
    writer.send(&format!("XADD {a} 1 f v"));
    assert_eq!(shards.servers()[0].client().call("BLPOP nothing 2"), Reply::NilArray);
    late.disarm();
    late.release();
    assert_eq!(writer.receive(), "1-0".into());
    assert_eq!(waiter.receive(), entry(&a, 1));
}

#[test]
fn consumers_work_off_a_backlog_side_by_side() {
    const CONSUMERS: usize = 10;
    const ROUNDS: usize = 20;
    let shards = Shards::fixed(Flavor::main(), 1);
    let (weft, mut server) = (Weft::start(&shards), shards.servers()[0].client());
    let read = "XREADGROUP GROUP g me COUNT 1 BLOCK 0 STREAMS s >";
    server.must_ok("XGROUP CREATE s g $ MKSTREAM");
    let mut waiters = queue_up(&weft, vec![read.to_owned(); CONSUMERS]);
    // Each consumer comes back at once, and finds the others still in the queue.
    waiters.iter_mut().for_each(|waiter| (1..ROUNDS).for_each(|_| waiter.send(read)));
    server.must_ok("CONFIG RESETSTAT");
    let fill = format!("for id = 1, {} do redis.call('XADD', KEYS[1], id, 'f', 'v') end", CONSUMERS * ROUNDS);
    server.must_nil(&["EVAL", &fill, "1", "s"]);
    for (id, waiter) in (1..).zip(&mut waiters) {
        assert_eq!(waiter.receive(), entry("s", id));
        (1..ROUNDS).for_each(|_| assert!(waiter.receive().items().is_some()));
    }
    // A consumer that waits for its turn asks twice for an entry.
    let stats = server.call("INFO commandstats").text().unwrap();
    let calls: usize = stats.split_once("cmdstat_xreadgroup:calls=").unwrap().1.split(',').next().unwrap().parse().unwrap();
    assert!(calls <= CONSUMERS * (ROUNDS + 3), "{calls}");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_consumer_that_claims_does_not_wait_behind_those_that_ask_for_new_entries() {
    let shards = Shards::fixed(Flavor::Redis8, 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_ok("XGROUP CREATE s g $ MKSTREAM");
    client.must_bulk("XADD s 1 f v", "1-0");
    client.must_reply("XREADGROUP GROUP g gone STREAMS s >", entry("s", 1));
    let _waiters = queue_up(&weft, ["XREADGROUP GROUP g plain BLOCK 0 STREAMS s >".to_owned()]);
    assert!(client.call("XREADGROUP GROUP g heir BLOCK 0 CLAIM 1 STREAMS s >").items().is_some());
    assert_eq!(client.call("XPENDING s g - + 1 heir").items().unwrap().len(), 1);
}
