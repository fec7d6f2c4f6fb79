//! A subscriber gets every message or loses its connection. Those without a gap stay.

use super::counts::listener;
use super::*;
use crate::support::Move;

fn start(shards: &Shards) -> Weft {
    Weft::setup(shards).set("workers", 1).start()
}

#[test]
fn a_lost_connection_ends_the_subscribers_that_depend_on_it() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let mut weft = start(&shards);
        let name = shards.key_on(1, "news");
        let mut of_first = [listener(&weft, "subscribe", "news"), listener(&weft, "psubscribe", "news*")];
        let mut of_second = [listener(&weft, "ssubscribe", &name), listener(&weft, "subscribe", "__keyevent@0__:expired")];
        let mut former = listener(&weft, "subscribe", "news");
        former.must_reply("UNSUBSCRIBE", confirmation("unsubscribe", "news", 0));

        shards.servers()[1].client().call("CLIENT KILL TYPE pubsub");
        of_second.iter_mut().for_each(Client::must_be_closed);
        former.must_int("PUBLISH news x", 2);
        assert_eq!(of_first[0].receive(), message("news", "x"));
        assert_eq!(of_first[1].receive(), Reply::array(["pmessage", "news*", "news", "x"]));

        shards.servers()[0].client().call("CLIENT KILL TYPE pubsub");
        of_first.iter_mut().for_each(Client::must_be_closed);
        let mut again = listener(&weft, "subscribe", "news");
        former.must_int("PUBLISH news y", 1);
        assert_eq!(again.receive(), message("news", "y"));
        eventually(PATIENCE, "the log tells of it", || weft.process().log().contains("may have missed messages"));
    }
}

#[test]
fn a_slot_that_moves_ends_the_subscribers_of_its_shard_channels_alone() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let weft = start(&shards);
    // The empty name has slot 0, whose shard carries the ordinary channels too.
    let mut moved = listener(&weft, "ssubscribe", "");
    let mut staying = listener(&weft, "subscribe", "news");
    Move::begin(&shards, "", 0, 1).finish();
    moved.must_be_closed();
    let mut again = listener(&weft, "ssubscribe", "");
    let mut publisher = weft.client();
    publisher.must_int(&["SPUBLISH", "", "x"], 1);
    assert_eq!(again.receive(), Reply::array(["smessage", "", "x"]));
    publisher.call("PUBLISH news x");
    assert_eq!(staying.receive(), message("news", "x"));
}
