//! Servers that close a connection for its unread replies. Each client alone stays far below the limit.

use crate::support::{Flavor, Mode, Reply, Shards, Weft};

const LIMIT: [&str; 2] = ["--client-output-buffer-limit", "normal 2mb 0 0"];

/// Thirty clients send the commands of `large` at once, and as many write between them. Nobody gets an error.
fn must_serve(weft: &Weft, large: &[&str]) {
    let (mut client, page) = (weft.client(), "x".repeat(200_000));
    client.must_ok(&["MSET", "{a}page", &page, "{b}page", &page, "{a}count", "0"]);
    (0..30).for_each(|_| drop(client.call(&["RPUSH", "{a}jobs", &page])));
    for commands in large {
        let mut clients = Vec::from_iter([*commands, "INCR {a}count"].repeat(30).into_iter().map(|commands| (weft.client(), commands)));
        clients.iter_mut().for_each(|(client, _)| assert!(client.answers()));
        clients.iter_mut().for_each(|(client, commands)| client.send_raw(commands.replace("; ", "\r\n") + "\r\n"));
        for (client, own) in &mut clients {
            for command in own.split("; ") {
                let reply = client.receive();
                assert!(!matches!(reply, Reply::Error(_)), "{command} beside {commands}: {reply:?}");
            }
        }
    }
    client.must_bulk("GET {a}count", &(30 * large.len()).to_string());
}

fn start(shards: &Shards, isolation: &str) -> Weft {
    Weft::setup(shards).set("workers", 1).set("isolation", isolation).start()
}

#[test]
fn large_replies_cost_no_client_a_write() {
    let large = [
        "GET {a}page",
        "INCR {a}n; GET {a}page; INCR {a}n",
        "MGET {a}page {b}page",
        "MULTI; GET {a}page; EXEC",
        "MULTI; INCR {a}n; GET {a}page; EXEC",
        "MULTI; INCR {b}n; GET {a}page; EXEC",
        "LPOP {a}jobs",
    ];
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::Redis8, 2, &LIMIT);
        ["strict", "relaxed"].into_iter().for_each(|isolation| must_serve(&start(&shards, isolation), &large));
    }
}

#[test]
fn the_limit_may_be_hidden_or_for_all_clients() {
    for options in [&[&LIMIT[..], &["--rename-command", "CONFIG", "hidden"]].concat()[..], &["--maxmemory-clients", "4mb"]] {
        let shards = Shards::cluster_with(Flavor::Redis8, 2, options);
        must_serve(&start(&shards, "strict"), &["GET {a}page"; 2]);
    }
}

#[test]
fn each_kind_of_limit_is_read() {
    use weft_shards::topology::OutputLimit::{self, None, Possible, Tight};
    for (normal, of_all, expected) in [
        ("0 0 0", "0", None),
        ("0 1000 9", "0", Tight),
        ("999999999 0 0", "0", Possible),
        ("0 0 0", "5%", Tight),
        ("0 0 0", "50%", Possible),
    ] {
        let buffers = format!("normal {normal} slave 1 1 1");
        let answer = ["client-output-buffer-limit", &buffers, "maxmemory-clients", of_all, "maxmemory", "1000000000"];
        assert_eq!(OutputLimit::read(&answer), expected, "{answer:?}");
    }
}
