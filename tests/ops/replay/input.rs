//! Where a replay gets its requests, its data and its scripts.

use serde_json::{Value, json};

use super::{Recorded, counts, log, reasons};
use crate::support::{Flavor, PATIENCE, Server, eventually};

const SCRIPT: &str = "return redis.call('INCR', KEYS[1])";

#[test]
fn a_cut_or_foreign_file_is_refused_with_its_line() {
    let whole = log("SET a 1; SET b 22");
    for (text, error) in [
        (whole[..whole.len() - 3].to_owned(), "line 2: the log is cut off here"),
        (whole[..whole.len() - 6].to_owned(), "line 2: the log is cut off here"),
        (whole.replace("\"1\"", "\"1"), "line 1: it ends inside an argument"),
        (format!("OK\n{whole}* Ready to accept connections\n"), "line 4: it is not as `redis-cli monitor` writes it"),
        ("REDIS0011\u{fa}".to_owned(), "line 1: it is not as `redis-cli monitor` writes it"),
        ("OK\n".to_owned(), "no request was seen"),
    ] {
        let printed = Recorded::with(text).printed("", 1);
        assert!(printed.contains(error), "{printed}");
    }
}

#[test]
fn a_script_comes_from_a_file_or_later_in_the_log_or_else_its_writes_are_run() {
    let digest = weft_advise::digest(SCRIPT.as_bytes());
    let calls = format!("EVALSHA {digest} 1 n; @lua INCR n; MULTI; EVALSHA {digest} 1 m; @lua INCR m; EXEC; GET n");
    let recorded = Recorded::of(&calls);
    let report = recorded.report("", 3);
    assert_eq!((&report["requests"], &report["keys"], reasons(&report)), (&counts(1, 0, 4), &counts(2, 0, 0), vec!["no_script"]));
    assert_eq!((&report["verdict"], &report["missing_scripts"][&digest]), (&json!("inconclusive"), &json!(2)));

    recorded.write("incr.lua", format!("{SCRIPT}\n"));
    let report = recorded.report("--script incr.lua", 0);
    assert_eq!((&report["requests"], &report["equal_errors"]), (&counts(5, 0, 0), &json!(0)));
    let report = Recorded::of(&format!("{calls}; SCRIPT LOAD {}", SCRIPT.replace(' ', "_"))).report("", 0);
    assert_eq!((&report["requests"], &report["equal_errors"]), (&counts(6, 0, 0), &json!(0)));
}

#[test]
fn it_records_a_server_without_writing_and_begins_with_its_data_and_functions() {
    let server = Server::start(Flavor::main(), &[]);
    let mut client = server.client();
    client.must_ok("MSET a 1 b 2");
    client.must_ok("SET c 3 EX 10000");
    client.must_ok("SAVE");
    client.call(&["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('get', function(k) return redis.call('GET', k[1]) end)"]);
    let mut config = redis::Client::open(format!("redis://{}", server.address())).unwrap();
    let (_, folder): (String, String) = redis::cmd("CONFIG").arg(&["GET", "dir"]).query(&mut config).unwrap();
    let recorded = Recorded::with("");
    recorded.write("dump.rdb", std::fs::read(format!("{folder}/dump.rdb")).unwrap());

    let replay = recorded.begin(&format!("--upstream {} --seconds 600 --rdb dump.rdb --json", server.address()));
    let mut observer = server.client();
    eventually(PATIENCE, "it listens", || observer.call("CLIENT LIST").text().unwrap().contains("flags=O"));
    client.must_int("INCR a", 2);
    client.must_bulk("FCALL get 1 b", "2");
    client.must_bulk("GET c", "3");
    observer.call("CLIENT KILL TYPE normal");
    let report: Value = serde_json::from_str(&recorded.end(replay, 0)[0]).unwrap();
    assert_eq!([&report["requests"], &report["keys"], &report["equal_nils"]], [&counts(3, 0, 0), &counts(3, 0, 0), &json!(0)]);
    observer.must_bulk("GET a", "2");
}
