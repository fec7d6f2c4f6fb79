//! Every weft counts the subscribers of all wefts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::*;
use crate::support::Move;

/// The words to subscribe, to unsubscribe and to count, for channels and for shard channels.
const KINDS: [[&str; 3]; 2] = [["subscribe", "unsubscribe", "NUMSUB"], ["ssubscribe", "sunsubscribe", "SHARDNUMSUB"]];

pub(super) fn listener(weft: &Weft, word: &str, name: &str) -> Client {
    let mut client = weft.client();
    client.must_reply(&[word, name], confirmation(word, name, 1));
    client
}

pub(super) fn count(client: &mut Client, question: &str, name: &str) -> i64 {
    match client.call(&["PUBSUB", question, name]).items() {
        Some([_, Reply::Integer(count)]) => *count,
        other => panic!("{other:?}"),
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_subscriber_counts_everywhere_from_its_confirmation_until_it_unsubscribes() {
    for (mode, flavor) in [(Mode::Static, Flavor::Redis7), (Mode::Cluster, Flavor::Redis8), (Mode::Cluster, Flavor::Valkey)] {
        let shards = Shards::start(mode, flavor, 2);
        let wefts = [1, 3].map(|workers| Weft::setup(&shards).set("workers", workers).start());
        let mut askers = [wefts[0].client(), wefts[1].client_resp3()];
        for [subscribe, unsubscribe, question] in KINDS {
            for name in [shards.key_on(1, "news"), "__keyspace@0__:{}k".to_owned()] {
                let mut must_count = |listeners: &[Client]| {
                    assert_eq!(
                        askers.each_mut().map(|asker| count(asker, question, &name)),
                        [listeners.len() as i64; 2],
                        "{name} {mode:?}"
                    );
                };
                let mut listeners = Vec::new();
                for number in 0..23 {
                    listeners.push(listener(&wefts[number % 2], subscribe, &name));
                    must_count(&listeners);
                }
                while !listeners.is_empty() {
                    listeners.remove(listeners.len() / 3).must_reply(unsubscribe, confirmation(unsubscribe, &name, 0));
                    must_count(&listeners);
                }
            }
        }
    }
}

#[test]
fn questions_about_many_names_are_answered_as_by_one_server() {
    let server = Server::start(Flavor::main(), &[]);
    everywhere(|wefts, [a, b, c]| {
        let mut listeners = Vec::new();
        for (word, name, clients) in
            [("subscribe", a, 5), ("subscribe", "", 4), ("ssubscribe", b, 6), ("ssubscribe", c, 3), ("psubscribe", "n*", 5)]
        {
            for mut client in (0..clients).flat_map(|number| [wefts[number % 2].client(), server.client()]) {
                client.must_reply(&[word, name], confirmation(word, name, 1));
                listeners.push(client);
            }
        }
        let sorted = |reply: Reply| reply.items().unwrap().iter().map(Reply::text).collect::<std::collections::BTreeSet<_>>();
        for (mut through, mut plain) in wefts.iter().map(|weft| (weft.client(), server.client())) {
            for question in ["NUMSUB", "shardnumsub"] {
                let words = [&["PUBSUB", question][..], &[c, a, "", b, "n*"].repeat(60)].concat();
                through.must_reply(&words[..], plain.call(&words[..]));
            }
            through.must_int("PUBSUB NUMPAT", 1);
            for question in ["PUBSUB CHANNELS", "PUBSUB SHARDCHANNELS", "PUBSUB CHANNELS _*"] {
                assert_eq!(sorted(through.call(question)), sorted(plain.call(question)), "{question}");
            }
        }
        server.client().call("CLIENT KILL TYPE pubsub");
    });
}

#[test]
fn a_count_is_never_seen_halfway() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let wefts = [(); 2].map(|()| Weft::setup(&shards).set("workers", 1).start());
    let _staying = [(); 7].map(|()| listener(&wefts[0], "subscribe", "news"));
    let (done, mut asker) = (AtomicBool::new(false), wefts[1].client());
    let counts: Vec<i64> = thread::scope(|scope| {
        for mut client in [(); 3].map(|()| wefts[0].client()) {
            let done = &done;
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    client.must_reply("SUBSCRIBE news", confirmation("subscribe", "news", 1));
                    client.must_reply("UNSUBSCRIBE news", confirmation("unsubscribe", "news", 0));
                }
            });
        }
        let counts = (0..300).map(|_| count(&mut asker, "NUMSUB", "news")).collect();
        done.store(true, Ordering::Relaxed);
        counts
    });
    assert!(counts.iter().all(|count| (7..=10).contains(count)), "{counts:?}");
    assert_eq!(count(&mut asker, "NUMSUB", "news"), 7);
}

#[test]
fn counts_outlast_neither_a_lost_connection_nor_their_weft() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut wefts = [(); 2].map(|()| Weft::setup(&shards).set("workers", 1).start());
    let mut asker = wefts[1].client();
    let subscribe = || KINDS.map(|[subscribe, ..]| [0, 0, 0, 1, 1].map(|index| listener(&wefts[index], subscribe, "news")));
    let mut listeners = subscribe();
    let mut counts = || KINDS.map(|[.., question]| count(&mut asker, question, "news"));
    shards.servers()[0].client().must_int("CLIENT KILL TYPE pubsub", 2);
    listeners.as_flattened_mut().iter_mut().for_each(Client::must_be_closed);
    let _listeners = subscribe();
    eventually(PATIENCE, "only the new ones count", || counts() == [5, 5]);
    wefts[0].process().kill();
    eventually(PATIENCE, "those of the dead weft count no more", || counts() == [2, 2]);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn subscribers_of_a_shard_channel_return_at_its_new_node_while_others_keep_their_connection() {
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let shards = Shards::cluster(flavor, 2);
        let wefts = [(); 2].map(|()| Weft::setup(&shards).set("workers", 1).believing_its_map().start());
        let name = shards.key_on(0, "news");
        let mut listeners = [(); 3].map(|()| listener(&wefts[0], "ssubscribe", &name));
        let _other = listener(&wefts[0], "subscribe", "other");
        let connection =
            || shards.servers()[0].client().call("CLIENT LIST TYPE pubsub").text().unwrap().split(' ').next().map(str::to_owned);
        let before = connection();
        Move::begin(&shards, &name, 0, 1).finish();
        listeners.iter_mut().for_each(Client::must_be_closed);
        listeners = [(); 3].map(|()| listener(&wefts[0], "ssubscribe", &name));
        eventually(PATIENCE, "all count at the new node", || count(&mut wefts[0].client(), "SHARDNUMSUB", &name) == 3);
        // Nothing has told this weft of the move.
        assert_eq!(count(&mut wefts[1].client(), "SHARDNUMSUB", &name), 3, "{flavor:?}");
        wefts[1].client().call(&["SPUBLISH", &name, "x"]);
        listeners.iter_mut().for_each(|listener| assert_eq!(listener.receive(), Reply::array(["smessage", &name, "x"])));
        assert_eq!(connection(), before, "{flavor:?}");
    }
}

#[test]
fn clients_cannot_reach_the_channels_that_count_them() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let mut listeners = [(); 2].map(|()| listener(&weft, "subscribe", "news"));
    let marker = shards.servers()[0].client().call("PUBSUB CHANNELS __weft:*").items().unwrap()[0].text().unwrap();
    let mut client = weft.client();
    client.must_err(&["SUBSCRIBE", "other", &marker], "ERR channels that begin with '__weft:n1:'");
    client.must_reply(&["UNSUBSCRIBE", &marker], confirmation("unsubscribe", &marker, 0));
    client.call(&["PUBLISH", &marker, "unheard"]);
    assert_eq!([marker.as_str(), "news", "other"].map(|name| count(&mut client, "NUMSUB", name)), [0, 2, 0]);
    client.must_int("PUBLISH news heard", 2);
    listeners.iter_mut().for_each(|listener| assert_eq!(listener.receive(), message("news", "heard")));
}
