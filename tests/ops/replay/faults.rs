//! A replay finds planted faults, and treats a target of the user's with care.

use std::net::SocketAddr;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{Recorded, counts, repeated};
use crate::support::{Client, Fault, FaultProxy, Flavor, PATIENCE, Process, Server, Way, encode, eventually, reserved_port};

fn relayed() -> (Server, FaultProxy, String) {
    let server = Server::start(Flavor::main(), &[]);
    let relay = FaultProxy::start(server.address());
    let option = format!("--against redis://{}", relay.address());
    (server, relay, option)
}

/// The subject, command, shape, problem and line of each difference.
fn found(report: &Value) -> Value {
    let brief = |it: &Value| json!([it["subject"], it["command"], it["shape"], it["problem"], it["line"]]);
    report["differences"].as_array().unwrap().iter().map(brief).collect()
}

#[test]
fn it_finds_a_changed_reply_and_a_changed_message() {
    let (server, relay, against) = relayed();
    relay.mangle(|bytes| match str::from_utf8(bytes) {
        Ok(text) => text.replace(":4242\r", ":4243\r").replace("\nhello\r", "\nhallo\r").into(),
        Err(_) => bytes.to_vec(),
    });
    let recorded = Recorded::of("SET n:1 4240; INCR n:1; INCR n:1; INCR n:1; @s SUBSCRIBE news; PUBLISH news hello; PUBLISH news bye");
    let report = recorded.report(&against, 2);
    assert_eq!(found(&report), json!([["request", "INCR", "n:{id}", "reply", 3], ["message", "", "news", "value", 5]]));
    assert_eq!([&report["requests"], &report["messages"], &report["keys"]], [&counts(6, 1, 0), &counts(1, 1, 0), &counts(1, 0, 0)]);
    server.client().must_int("DBSIZE", 0);
}

#[test]
fn names_in_keys_and_channels_are_shown_only_on_request() {
    let (_server, relay, against) = relayed();
    relay.mangle(|bytes| String::from_utf8(bytes.to_vec()).map_or(bytes.to_vec(), |text| text.replace("\nhello\r", "\nhallo\r").into()));
    let recorded =
        Recorded::of("SET user:edsger:7 hello; GET user:edsger:7; SET grace:cart 1; @s SUBSCRIBE barbara; PUBLISH barbara hello");
    let shown = |args: &str| {
        relay.set(Way::Requests, encode("SET grace:cart 1"), Fault::Append(b"CLIENT REPLY SKIP\r\nDEL grace:cart\r\n"));
        let printed = recorded.printed(&format!("{against} {args}"), 2);
        ["edsger", "grace", "barbara"].map(|name| printed.contains(name))
    };
    assert_eq!([shown(""), shown("--json"), shown("--values")], [[false; 3], [false; 3], [true; 3]]);
}

#[test]
fn a_doubled_message_is_one_difference() {
    let (_server, relay, against) = relayed();
    relay.set(Way::Requests, encode("PUBLISH news 1"), Fault::Append(b"CLIENT REPLY SKIP\r\nPUBLISH news 1\r\n"));
    let report = Recorded::of(&format!("@s SUBSCRIBE news; {}", repeated(5, "PUBLISH news #"))).report(&against, 2);
    assert_eq!((found(&report), &report["messages"]), (json!([["message", "", "news", "extra", 1]]), &counts(5, 1, 0)));
}

#[test]
fn it_finds_a_dropped_write_a_dropped_expiry_and_a_stray_key() {
    let (_server, relay, against) = relayed();
    relay.set(Way::Requests, encode("SET user:7 1"), Fault::Append(b"CLIENT REPLY SKIP\r\nDEL user:7\r\n"));
    relay.set(Way::Requests, encode("EXPIRE user:3 1000"), Fault::Append(b"CLIENT REPLY SKIP\r\nPERSIST user:3\r\n"));
    relay.set(Way::Requests, encode("DEL user:4"), Fault::Append(b"CLIENT REPLY SKIP\r\nSET user:4 1\r\n"));
    let report = Recorded::of(&(repeated(10, "SET user:# 1") + "EXPIRE user:3 1000; DEL user:4")).report(&against, 2);
    let expected = [("missing", 8), ("expiry", 11), ("extra", 12)].map(|(problem, line)| json!(["key", "", "user:{id}", problem, line]));
    assert_eq!((found(&report), &report["requests"], &report["keys"]), (json!(expected), &counts(12, 0, 0), &counts(7, 3, 0)));
}

#[test]
fn a_lost_expiry_that_was_nearly_due_is_not_counted_as_equal() {
    let (_server, relay, against) = relayed();
    // With a clock so far off, four seconds are as doubtful as some milliseconds usually are.
    relay.mangle(|bytes| match bytes.strip_prefix(b"*2\r\n$10\r\n") {
        Some([_, rest @ ..]) => [b"*2\r\n$10\r\n9", rest].concat(),
        _ => bytes.to_vec(),
    });
    relay.set(Way::Requests, encode("SET k 1 PX 4000"), Fault::Append(b"CLIENT REPLY SKIP\r\nPERSIST k\r\n"));
    let report = Recorded::of("SET k 1 PX 4000; GET k").report_of_any_verdict(&against);
    assert_eq!((&report["requests"]["equal"], &report["keys"]["equal"]), (&json!(1), &json!(0)), "{report:#}");
}

#[test]
fn it_finds_what_twemproxy_lacks_and_spares_the_keys_behind_it() {
    let servers = [(); 2].map(|()| Server::start(Flavor::main(), &[]));
    let ((port, _held), (stats, _also_held)) = (reserved_port(), reserved_port());
    let recorded = Recorded::of("SET a 1; MULTI; INCR a; INCR b; EXEC; GET a; GET b");
    let list = String::from_iter(servers.iter().map(|server| format!("   - {}:1\n", server.address())));
    recorded.write("nutcracker.yml", format!("p:\n  listen: 127.0.0.1:{port}\n  redis: true\n  servers:\n{list}"));
    let mut command = Command::new("nutcracker");
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()));
    command.args(["-a", "127.0.0.1", "-s", &stats.to_string(), "-c"]).arg(recorded.0.path().join("nutcracker.yml"));
    let _twemproxy = Process::start("twemproxy", command, recorded.0.path().join("log"));
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    eventually(PATIENCE, "twemproxy listens", || Client::try_connect(address).is_ok());

    let report = recorded.report(&format!("--against {address}"), 2);
    assert_eq!(found(&report)[0], json!(["request", "MULTI", "a", "connection", 2]));
    assert_eq!(report["requests"], counts(3, 4, 0), "{report:#}");
    Client::connect(address).must_ok("SET b mine");
    assert!(recorded.printed(&format!("--against {address}"), 1).contains("has keys"));
    Client::connect(address).must_bulk("GET b", "mine");
}

#[test]
fn it_refuses_a_target_with_a_key_in_any_database() {
    let (server, _relay, against) = relayed();
    let mut client = server.client();
    client.must_ok("SELECT 5");
    client.must_ok("SET mine 1");
    assert!(Recorded::of("FLUSHALL").printed(&against, 1).contains("has keys"));
    client.must_bulk("GET mine", "1");
}

#[test]
fn it_refuses_a_target_with_functions_and_the_recorded_server_under_another_name() {
    let (server, _relay, against) = relayed();
    let (recorded, mut client) = (Recorded::of("FUNCTION FLUSH"), server.client());
    assert!(recorded.printed(&format!("--upstream {} {against}", server.address()), 1).contains("is the recorded server"));
    client.call(&["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('mine', function() return 1 end)"]);
    assert!(recorded.printed(&against, 1).contains("has functions"));
    client.must_int("FCALL mine 0", 1);
}

#[test]
fn another_order_of_an_unsorted_set_is_no_difference() {
    let (_server, relay, against) = relayed();
    relay.mangle(|bytes| {
        String::from_utf8(bytes.to_vec()).map_or(bytes.to_vec(), |text| text.replace("\n11\r\n$2\r\n22\r", "\n22\r\n$2\r\n11\r").into())
    });
    let report = Recorded::of("SADD s 11 22; SORT s BY nosort").report(&against, 3);
    assert_eq!(report["requests"], counts(1, 0, 1));
}

#[test]
fn ctrl_c_ends_it_with_a_report_and_leaves_no_key() {
    let (server, relay, against) = relayed();
    relay.set(Way::Replies, ":4242\r\n", Fault::Hold);
    let recorded = Recorded::of("SET a 1; INCRBY b 4242; GET a");
    let replay = recorded.begin(&format!("--from monitor.log {against}"));
    relay.must_spring();
    kill_process(Pid::from_child(&replay), Signal::INT).unwrap();
    let [page, _] = recorded.end(replay, 130);
    assert!(page.starts_with("VERDICT: no difference until the replay was stopped\n  1 request: 1 equal"), "{page}");
    server.client().must_int("DBSIZE", 0);
}
