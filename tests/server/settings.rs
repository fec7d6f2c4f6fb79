//! What operators do with `proxy.yaml`: change it while weft runs, rotate passwords, and choose where weft listens.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use rustix::process::Signal;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, encode, eventually};

fn error(reply: &Reply) -> Option<String> {
    matches!(reply, Reply::Error(_)).then(|| reply.text()).flatten()
}

fn names(reply: &Reply) -> Vec<String> {
    reply.items().unwrap().iter().filter_map(Reply::text).collect()
}

/// The settings that a WEFT RELOAD changed, and those that it kept.
#[track_caller]
fn reload(client: &mut Client) -> [Vec<String>; 2] {
    let reply = client.call("WEFT RELOAD");
    let flat = reply.items().unwrap_or_else(|| panic!("{reply:?}"));
    [names(&flat[1]), names(&flat[3])]
}

#[test]
fn a_reload_changes_what_can_change_and_names_the_rest() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let mut weft = Weft::setup(&shards).set("password", "one").start();
    let mut client = weft.client();
    client.must_ok("AUTH one");
    assert_eq!(reload(&mut client), [vec![], vec![]] as [Vec<String>; 2]);

    let wanted = Weft::setup(&shards).set("password", "two").set("workers", 1).set("limits.clients_max", 7);
    weft.rewrite(wanted.set("transactions.queue_commands_max", 1));
    let [changed, kept] = reload(&mut client);
    assert_eq!(changed, ["limits.clients_max", "transactions.queue_commands_max", "password"]);
    assert_eq!(kept, ["workers"]);
    client.must_bulk("PING hello", "hello");
    let mut other = weft.client();
    assert!(error(&other.call("AUTH one")).unwrap().starts_with("WRONGPASS"));
    other.must_ok("AUTH two");
    eventually(PATIENCE, "the limit is in force", || other.call("CONFIG GET maxclients").items().unwrap()[1].text().unwrap() == "7");
    eventually(PATIENCE, "the worker knows the new limit", || {
        other.must_ok("MULTI");
        other.call("SET a 1");
        let refused = error(&other.call("SET a 1")).is_some();
        other.call("DISCARD");
        refused
    });
}

#[test]
fn a_broken_file_changes_nothing_and_is_logged() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let mut weft = Weft::start(&shards);
    weft.rewrite(Weft::setup(&shards).set("limits.clients_max", "Tr0ub4dor"));
    let mut client = weft.client();
    let error = error(&client.call("WEFT RELOAD")).unwrap();
    assert!(
        error.starts_with("ERR The configuration was not reloaded") && error.contains("limits.clients_max: not a whole number"),
        "{error}"
    );
    weft.process().signal(Signal::HUP);
    eventually(PATIENCE, "both are logged", || weft.process().log().matches("not reloaded").count() == 2);
    assert!(!error.contains("Tr0ub4dor") && !weft.process().log().contains("Tr0ub4dor"));
    client.must_ok("SET a 1");
}

#[test]
fn signals_that_do_not_stop_weft_leave_it_running() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let mut weft = Weft::start(&shards);
    for (signal, said) in [(Signal::HUP, "was reloaded"), (Signal::USR1, "SIGUSR1 does nothing"), (Signal::USR2, "SIGUSR2 does nothing")] {
        weft.process().signal(signal);
        eventually(PATIENCE, said, || weft.process().log().contains(said));
    }
    weft.client().must_ok("SET a 1");
}

#[test]
fn a_password_file_counts_as_it_is_now() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, password: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, format!("{password}\n")).unwrap();
        path.display().to_string()
    };
    let (own, theirs) = (file("own", "first"), file("theirs", "old"));
    let mut shard_clients: Vec<Client> = shards.servers().iter().map(|server| server.client()).collect();
    shard_clients.iter_mut().for_each(|client| client.must_ok("CONFIG SET requirepass old"));
    let weft = Weft::setup(&shards).set("password_file", own).set("upstream.password_file", theirs).start();
    let mut client = weft.client();
    client.must_ok("AUTH first");
    client.must_ok("MSET a 1 b 2 c 3 d 4");

    file("own", "second");
    file("theirs", "new");
    for client in &mut shard_clients {
        client.must_ok("CONFIG SET requirepass new");
        client.call("CLIENT KILL TYPE normal SKIPME yes");
    }
    let mut other = weft.client();
    assert!(error(&other.call("AUTH first")).unwrap().starts_with("WRONGPASS"));
    other.must_ok("AUTH second");
    eventually(PATIENCE, "weft is connected again", || error(&other.call("MGET a b c d")).is_none());
}

#[test]
fn a_reference_to_a_variable_never_becomes_the_password() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let setup = |text: &str| Weft::setup(&shards).env("SHOP", "real").set("password", format!("'{text}'"));
    for (text, password) in [("${SHOP:?required}", "real"), ("${SHOP-other}", "real"), ("${UNSET:-other}", "other")] {
        setup(text).start().client().must_ok(&["AUTH", password]);
    }
    for (text, told) in [("${UNSET:?ask Ann}", "ask Ann"), ("${UNSET:-}", "UNSET"), ("${SHOP:+x}", "whole value"), ("a${SHOP}", "inside")] {
        let mut weft = setup(text).begin();
        assert_eq!(weft.process().must_exit().code(), Some(64), "{text}");
        assert!(weft.process().log().contains(told), "{}", weft.process().log());
    }
}

#[test]
fn a_second_weft_on_a_port_is_refused() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let mut second = Weft::setup(&shards).also_listening_on(&format!("\"{}\"", weft.address())).begin();
    assert_eq!(second.process().must_exit().code(), Some(1));
    let log = second.process().log();
    assert!(log.contains(&format!("cannot listen on {}: Address already in use", weft.address())), "{log}");
    weft.client().must_ok("SET a 1");
}

#[test]
fn weft_listens_on_several_addresses_and_a_unix_socket() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("weft.sock");
    let mut weft = Weft::setup(&shards).also_listening_on(&format!("unix:{}", path.display())).start();
    let mut stream = UnixStream::connect(&path).unwrap();
    let mut ask = |command: &str, expected: &str| {
        stream.write_all(&encode(command)).unwrap();
        let mut reply = vec![0; expected.len()];
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(String::from_utf8(reply).unwrap(), expected);
    };
    ask("MSET a 1 b 2 c 3", "+OK\r\n");
    ask("CLIENT SETNAME local", "+OK\r\n");
    ask("GET b", "$1\r\n2\r\n");
    let listed = weft.client().call("CLIENT LIST").text().unwrap();
    assert!(listed.contains(&format!("addr={0}:0 laddr={0}:0 ", path.display())), "{listed}");
    assert_eq!(weft.terminate().code(), Some(0));
    assert!(!path.exists());
}

#[test]
fn the_log_names_the_version_and_says_once_what_repeats() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let mut weft = Weft::setup(&shards).set("password", "sesame").start();
    let file = weft.folder().join("proxy.yaml");
    let log = weft.process().log();
    let first = log.lines().next().unwrap();
    assert!(first.contains(env!("CARGO_PKG_VERSION")) && first.contains(&file.display().to_string()), "{first}");

    let mut client = weft.client();
    for _ in 0..20 {
        assert!(error(&client.call("AUTH guess")).is_some());
    }
    assert_eq!(weft.process().log().matches("a client gave a wrong user or password").count(), 1);

    client.must_ok("AUTH sesame");
    let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
    for down in 0..2 {
        shards.server(down).process().kill();
        for number in 0..50 {
            client.call(&["EVAL", &format!("return {}", down * 50 + number), "1", &keys[1 - down]]);
        }
        shards.server(down).restart();
        // An empty server serves only after the other shard has answered.
        eventually(PATIENCE, "the shard is back", || client.call(&["GET", &keys[down]]) == Reply::Nil);
    }
    let log = weft.process().log();
    assert_eq!(log.matches("other proxies do not know a script").count(), 1, "{log}");
    assert!(log.lines().count() < 20 && !log.contains("guess") && !log.contains("sesame"), "{log}");
}
