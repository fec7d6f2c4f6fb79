//! A subscription that a shard refuses: its client gets the error, and other subscribers notice nothing.

use super::counts::{count, listener};
use super::*;

/// One server and a weft with one worker, whose subscribers therefore share a connection.
fn start(flavor: Flavor) -> (Shards, Weft, Client) {
    let shards = Shards::fixed(flavor, 1);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let server = shards.servers()[0].client();
    (shards, weft, server)
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_full_shard_refuses_new_subscribers_and_lets_old_ones_hear_and_leave() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis8, 2);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let mut listeners = Vec::from([(); 4].map(|()| listener(&weft, "subscribe", "news")));
        let limit =
            |bytes: &str| shards.servers().iter().for_each(|server| server.client().must_ok(&["CONFIG", "SET", "maxmemory", bytes]));
        limit("1");
        let mut client = weft.client();
        for command in ["SUBSCRIBE weather", "SUBSCRIBE news", "SUBSCRIBE news weather", "PSUBSCRIBE n*", "PSUBSCRIBE *", "SSUBSCRIBE s"] {
            client.must_err(command, "OOM command not allowed");
            client.must_int(&["PUBLISH", "news", command], 4);
            listeners.iter_mut().for_each(|listener| assert_eq!(listener.receive(), message("news", command)));
        }
        while let Some(mut leaving) = listeners.pop() {
            leaving.must_reply("UNSUBSCRIBE", confirmation("unsubscribe", "news", 0));
            assert_eq!(count(&mut client, "NUMSUB", "news"), listeners.len() as i64);
        }
        limit("0");
        client.must_reply("SUBSCRIBE weather", confirmation("subscribe", "weather", 1));
    }
}

#[test]
fn one_forbidden_name_refuses_its_whole_command_and_no_other() {
    let (_shards, weft, mut server) = start(Flavor::main());
    server.must_ok("ACL SETUSER default resetchannels &news* &__weft:*");
    let (mut old, mut client, mut asker) = (listener(&weft, "subscribe", "news"), weft.client(), weft.client());
    for command in ["SUBSCRIBE news news2 secret", "PSUBSCRIBE s*", "SSUBSCRIBE secret"] {
        client.must_err(command, "NOPERM");
        assert_eq!(["news", "news2"].map(|name| count(&mut asker, "NUMSUB", name)), [1, 0]);
        client.must_int("PUBLISH news x", 1);
        assert_eq!(old.receive(), message("news", "x"));
    }
}

#[test]
fn a_user_without_rights_to_the_counting_channels_still_serves_all_subscribers() {
    let (_shards, mut weft, mut server) = start(Flavor::main());
    server.must_ok("ACL SETUSER default resetchannels &news");
    let mut listeners = [(); 3].map(|()| listener(&weft, "subscribe", "news"));
    listeners[0].must_reply("UNSUBSCRIBE", confirmation("unsubscribe", "news", 0));
    weft.client().must_int("PUBLISH news x", 2);
    listeners[1..].iter_mut().for_each(|listener| assert_eq!(listener.receive(), message("news", "x")));
    eventually(PATIENCE, "the log tells of it", || weft.process().log().contains("for_counting"));
}

#[test]
fn a_subscription_that_is_refused_after_a_lost_connection_silences_no_other() {
    let (_shards, weft, mut server) = start(Flavor::main());
    let [mut news, mut secret] = ["news", "secret"].map(|name| [(); 2].map(|()| listener(&weft, "subscribe", name)));
    // The server closes the connection of a subscriber that loses a right.
    server.must_ok("ACL SETUSER default resetchannels &news &__weft:*");
    news.iter_mut().chain(&mut secret).for_each(Client::must_be_closed);
    let mut client = weft.client();
    news = [(); 2].map(|()| listener(&weft, "subscribe", "news"));
    client.must_err("SUBSCRIBE secret", "NOPERM");
    client.must_int("PUBLISH news x", 2);
    news.iter_mut().for_each(|listener| assert_eq!(listener.receive(), message("news", "x")));
    server.must_ok("ACL SETUSER default allchannels");
    secret = [(); 2].map(|()| listener(&weft, "subscribe", "secret"));
    client.must_int("PUBLISH secret y", 2);
    secret.iter_mut().for_each(|listener| assert_eq!(listener.receive(), message("secret", "y")));
}

#[test]
fn a_refused_unsubscribe_or_ping_ends_no_connection() {
    let (_shards, weft, mut server) = start(Flavor::main());
    let (mut staying, mut leaving) = (listener(&weft, "subscribe", "news"), listener(&weft, "subscribe", "other"));
    let connection = |server: &mut Client| server.call("CLIENT LIST TYPE pubsub").text().unwrap().split(' ').next().map(str::to_owned);
    let before = connection(&mut server);
    server.must_ok("ACL SETUSER default -ping");
    eventually(PATIENCE, "a PING is refused", || server.call("CLIENT LIST TYPE pubsub").text().unwrap().contains("cmd=ping"));
    server.must_ok("ACL SETUSER default +ping -unsubscribe");
    leaving.must_reply("UNSUBSCRIBE", confirmation("unsubscribe", "other", 0));
    leaving.must_int("PUBLISH news x", 1);
    assert_eq!(staying.receive(), message("news", "x"));
    server.must_ok("ACL SETUSER default +unsubscribe");
    eventually(PATIENCE, "weft has asked again", || count(&mut leaving, "NUMSUB", "other") == 0);
    assert_eq!(connection(&mut server), before);
}
