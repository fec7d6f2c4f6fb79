//! What `weft advise` finds out about the server that it hears, and about that server's clients.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use serde_json::{Value, json};

use super::{BANK, advice, for_users, listening, log, must_note, of_text, printed};
use crate::support::{Client, Flavor, PATIENCE, Server, Shards, Weft, eventually};

/// The report of a `weft advise` that listens to `server` while `client` sends `commands`.
pub(super) fn heard(server: SocketAddr, client: &mut Client, commands: &str) -> Value {
    let advise = listening(server, None);
    eventually(PATIENCE, "it listens", || client.call("CLIENT LIST").text().unwrap().contains("flags=O"));
    for command in commands.split_terminator(';') {
        client.call(command.trim());
    }
    client.call("CLIENT KILL TYPE normal");
    printed(advise)
}

#[test]
fn it_says_when_a_server_sees_only_a_part_of_the_traffic() {
    let report_of = |server: &Server| heard(server.address(), &mut server.client(), "DBSIZE; PING");
    let shards = Shards::fixed(Flavor::main(), 1);
    assert!(!report_of(&shards.servers()[0]).to_string().contains("replica"));
    let replica = shards.follower_of(0);
    must_note(&report_of(&replica), "This server is a replica");
    must_note(&report_of(&shards.servers()[0]), "this server's replicas");
    must_note(&report_of(&Shards::cluster(Flavor::main(), 2).servers()[0]), "one node of a cluster");
}

#[test]
fn it_says_when_a_log_seems_to_lack_lines() {
    must_note(&advice("SELECT 0; SET a 1; PING; DEL a"), "saved at a replica");
    assert!(!advice("SET a 1; @other DEL a").to_string().contains("replica"));
    must_note(&advice("EVALSHA abc 1 a"), "No command of a script was heard");
}

#[test]
fn it_needs_no_right_but_to_monitor() {
    let server = Server::start(Flavor::main(), &[]);
    let mut client = server.client();
    client.must_ok("ACL SETUSER default -info -command -scan");
    let report = heard(server.address(), &mut client, "GET a; GET b");
    assert_eq!(report["requests"], 2);
    must_note(&report, "INFO did not show the server's role");
    must_note(&report, "SCAN failed");
}

#[test]
fn it_asks_the_server_for_the_keys_of_newer_commands() {
    let server = Server::start(Flavor::Redis8, &[]);
    let report = heard(server.address(), &mut server.client(), "XDELEX events IDS 1 1-0; PING");
    assert_eq!(report["verdict"]["busiest"]["name"], "events");
}

/// The report for a server with so many keys in the databases 0 and 5, whose user has lost the `rights`.
fn sampled(server: &Server, counts: [&str; 2], rights: &str) -> Value {
    let mut client = server.client();
    let fill = "for n = 1, ARGV[1] do redis.call('SET', 'a:' .. n, 1) end redis.call('SELECT', 5) \
                for n = 1, ARGV[2] do redis.call('SET', 'b:' .. n, 1) end return 1";
    client.must_int(&["EVAL", fill, "0", counts[0], counts[1]], 1);
    client.must_ok(&["ACL", "SETUSER", "default", rights]);
    let report = heard(server.address(), &mut client, "GET a; GET b");
    assert_eq!(report["requests"], 2);
    assert!(!report["notes"].to_string().contains("SCAN failed"), "{report}");
    report
}

#[test]
fn it_samples_the_names_of_each_database_with_a_few_reads() {
    let server = Server::start(Flavor::main(), &[]);
    // Further pages are read only for their sizes.
    must_note(&sampled(&server, ["15000", "5000"], "-memory"), "MEMORY USAGE failed");
    assert_eq!(server.calls("scan"), 8);
}

#[test]
fn it_takes_the_sizes_from_the_same_pages_and_only_reads() {
    let server = Server::start(Flavor::main(), &[]);
    // The sample of names needs all of so few keys, so the time limit of the sizes has no effect.
    assert_eq!(sampled(&server, ["1400", "400"], "-@write")["memory"]["sampled_keys"], 1800);
    assert_eq!((server.calls("scan"), server.calls("memory|usage")), (8, 1800));
    assert!(!server.client().call("INFO errorstats").text().unwrap().contains("NOPERM"));
}

#[test]
fn it_knows_the_rules_of_a_weft() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("affinity", r#"["cart:{id}:*", bullmq]"#).start();
    let mut client = weft.client();
    assert!(client.call("INFO weft").text().unwrap().contains("\r\naffinity:cart:{id}:* bull:{queue}:*\r\n"));
    let report = heard(weft.address(), &mut client, &for_users("MGET cart:$:items cart:$:total"));
    must_note(&report, "the clients of other wefts were not heard");
    assert_eq!(report["verdict"]["uncured"]["crossing"], 0.0);
}

#[test]
fn a_slow_script_does_not_make_it_leave() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advise = listening(listener.local_addr().unwrap(), None);
    let (mut stream, _) = listener.accept().unwrap();
    drop(listener);
    stream.read_exact(&mut [0; b"*1\r\n$7\r\nMONITOR\r\n".len()]).unwrap();
    stream.write_all(b"+OK\r\n+1.000000 [0 a] \"GET\" \"k\"\r\n").unwrap();
    // A script's line has the time of its start, and is sent at its end.
    std::thread::sleep(Duration::from_secs(3));
    stream.write_all(b"+1.001000 [0 a] \"EVAL\" \"slow\" \"0\"\r\n").unwrap();
    drop(stream);
    let report = printed(advise);
    assert_eq!(report["requests"], 2);
    assert_eq!(report["notes"][0], "The server closed the connection early.");
}

#[test]
fn transactions_over_a_unix_socket_are_those_over_tcp() {
    let interleaved = "@A WATCH a:$; @B WATCH b:$; @A MULTI; @B MULTI; @A INCR a:$; @A INCR a:%; @A EXEC;
                       @B EVAL text 1 b:$; @lua GET c:$; @B EXEC; @A GET d:$";
    for commands in [interleaved.to_owned(), BANK.replace("; ", "; @A ").replace("MULTI", "@A MULTI")] {
        let tcp = log(&for_users(&commands));
        let unix = of_text(&tcp.replace(" A]", " unix:/run/my redis.sock]").replace(" B]", " unix:/run/my redis.sock]"));
        assert_eq!(unix["shapes"], of_text(&tcp)["shapes"]);
        must_note(&unix, "does not tell some clients apart");
    }
}

#[test]
fn a_pause_separates_a_transaction_from_other_clients_of_a_unix_socket() {
    let interleaved = [(0, "MULTI"), (100, "GET\" \"other"), (200, "INCR\" \"a"), (205, "INCR\" \"b"), (208, "EXEC")];
    let with_slow_command = [(0, "GET\" \"other"), (5, "MULTI"), (15, "INCR\" \"a"), (205, "DEL\" \"b"), (208, "EXEC")];
    for lines in [interleaved, with_slow_command] {
        let report = of_text(&lines.map(|(micros, words)| format!("1.{micros:06} [0 unix:/s] \"{words}\"\n")).concat());
        assert_eq!(report["requests"], 2);
        assert_eq!(report["shapes"][0]["keys"], json!(["a", "b"]));
    }
}
