//! The programs in `examples/`, as their headers say to run them.

#[path = "../../examples/transfer.rs"]
#[expect(dead_code, reason = "the test stands in for its main")]
mod transfer;

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use crate::support::{Fault, FaultProxy, Flavor, Mode, Shards, Way, Weft, in_tests, on_one, venv};

/// `run` takes the arguments of a transfer, and returns what the program has printed.
fn must_move_once(run: impl Fn(&[String]) -> String) {
    on_one(|stage| {
        let ([from, to, id], wire, mut client) = (stage.keys(), FaultProxy::start(stage.weft().address()), stage.client());
        let run = |number| run(&[format!("redis://{}", wire.address()), format!("{id}{number}"), from.clone(), to.clone(), "7".into()]);
        client.must_ok(&["SET", &from, "21"]);
        assert_eq!([run(1), run(1)], ["moved", "moved before"]);
        wire.set(Way::Replies, "*3\r\n+OK", Fault::Cut);
        assert_eq!(run(2), "moved before");
        wire.set(Way::Requests, "\r\nNX\r\n", Fault::Cut);
        assert_eq!(run(3), "moved");
        wire.must_spring();
        assert_eq!(run(3), "moved before");
        assert!(run(4).contains("insufficient funds"));
        client.must_bulk(&["GET", &from], "0");
        client.must_bulk(&["GET", &to], "21");
        client.must_ok(&["MSET", &from, "7", &to, "10.5"]);
        for refusal in [run(4), run(4)] {
            assert!(refusal.contains("not an integer") && !refusal.contains("trying again:"), "{refusal}");
        }
        client.must_bulk(&["GET", &from], "7");
    });
}

fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    String::from_utf8(if output.status.success() { output.stdout } else { output.stderr }).unwrap().trim_end().to_owned()
}

#[test]
fn redis_py_moves_money_once() {
    for query in ["", "?decode_responses=True"] {
        must_move_once(|arguments| {
            let url = format!("{}{query}", arguments[0]);
            printed(venv("python").arg(in_tests("../examples/transfer.py")).arg(url).args(&arguments[1..]))
        });
    }
}

#[test]
fn ioredis_moves_money_once() {
    let (program, packages) = (in_tests("../examples/transfer.js"), in_tests("libraries/clients/node/node_modules"));
    must_move_once(|arguments| printed(Command::new("node").env("NODE_PATH", &packages).arg(&program).args(arguments)));
}

#[test]
fn redis_rs_moves_money_once() {
    must_move_once(|arguments| transfer::run(arguments).map_or_else(|error| error.to_string(), str::to_owned));
}

#[test]
fn a_cache_is_filled_only_under_a_lease_also_on_shards_that_evict() {
    let shards = Shards::start_with(Mode::Static, Flavor::main(), 2, &["--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru"]);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let reader = || {
        let mut command = venv("python");
        command.arg(in_tests("../examples/fill_cache.py")).args([&format!("redis://{}", weft.address()), "item"]);
        command
    };
    let miss = || {
        let mut program = reader().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        program.stdout.as_mut().unwrap().read_exact(&mut [0; "value? ".len()]).unwrap();
        program
    };
    let load = |mut program: Child, value: &str| {
        writeln!(program.stdin.take().unwrap(), "{value}").unwrap();
        assert_eq!(program.wait_with_output().unwrap().stdout, format!("{value}\n").as_bytes());
    };
    let slow = miss();
    client.must_int("DEL item", 1);
    let holder = miss();
    client.must_int("PERSIST item", 1);
    load(slow, "old");
    load(miss(), "without a lease");
    load(holder, "new");
    client.must_bulk("GET item", "new");
    assert_eq!(printed(&mut reader()), "new");
}
