//! A target with low limits gets all keys, or stays empty and open.

use super::refusals::{backup_of, must_refuse};
use super::*;

/// A backup after `script`, whose `noise()` gives 40 kB that do not compress.
fn backup_after(script: &str) -> Operator {
    let noise = "local function noise() local t = {} for i = 1, 1000 do t[i] = redis.sha1hex(math.random()) end return table.concat(t) end";
    backup_of(Flavor::main(), |client| client.must_nil(&["EVAL", &format!("{noise} {script}"), "0"]))
}

fn limited(setting: &str, value: &str) -> Shards {
    Shards::fixed_with(Flavor::main(), 1, &[setting, value, "--rename-command", "CONFIG", ""])
}

#[test]
fn a_long_value_is_divided_or_refused_although_the_limit_is_hidden() {
    let list = backup_after("for i = 1, 40 do redis.call('RPUSH', 'k', noise()) end");
    let string = backup_after("for i = 1, 40 do redis.call('APPEND', 'k', noise()) end");
    let element = backup_after("redis.call('RPUSH', 'k', noise():rep(40))");
    must_refuse(&string, &limited("--proto-max-bulk-len", "1mb"), "`k` needs 1600000 bytes in one piece");
    for setting in ["--proto-max-bulk-len", "--client-query-buffer-limit"] {
        let target = limited(setting, "1mb");
        must_refuse(&element, &target, "`k` needs 1600000 bytes in one piece");
        restored(&list.path("b"), &target).client().must_int("LLEN k", 40);
    }
}

#[test]
fn a_target_with_too_little_memory_stays_empty_and_open() {
    let target = limited("--maxmemory", "2400kb");
    must_refuse(&backup_after("redis.call('SETRANGE', 'k', 3000000, 'x')"), &target, "its `maxmemory` leaves");
    // These take more than the estimate.
    must_refuse(&backup_after("for i = 1, 15000 do redis.call('XADD', i, 1, 'f', 1) end"), &target, "nothing is restored");
    Weft::start(&target).client().must_ok("SET k v");
}

#[test]
fn a_server_that_gets_no_key_for_longer_than_its_timeout_stays_connected() {
    let backup = backup_after("for i = 1, 120 do redis.call('SET', '{k}' .. i, 1) end");
    let target = Shards::fixed_with(Flavor::main(), 2, &["--timeout", "2"]);
    assert!(Operator::of(&target).must_run(&format!("restore --from {} --rate 30", backup.path("b"))).contains("120 keys restored"));
}
