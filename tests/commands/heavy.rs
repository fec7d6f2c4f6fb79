//! Values that take far more of a server's memory than their DUMP has bytes.

use crate::support::{Flavor, Mode, Shards, Weft};

#[track_caller]
pub(super) fn must_peak_below(shards: &Shards, bytes: u64) {
    for server in shards.servers() {
        let info = server.client().call("INFO memory").text().unwrap();
        let peak: u64 = info.lines().find_map(|line| line.strip_prefix("used_memory_peak:")?.parse().ok()).unwrap();
        assert!(peak < bytes, "a shard has used {peak} bytes");
    }
}

#[test]
fn a_sparse_bitmap_moves_within_the_memory_of_its_shards() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &["--maxmemory", "36mb"]);
        let (weft, [a, b]) = (Weft::start(&shards), [0, 1].map(|at| shards.key_on(at, "k")));
        let (mut client, beside) = (weft.client(), shards.key_on(1, "other"));
        client.must_int(&["SETBIT", &a, "160000000", "1"], 0);
        client.must_int(&["PEXPIREAT", &a, "9999999999999"], 1);
        client.must_ok(&["RENAME", &a, &b]);
        client.must_ok(&["EVAL", "return redis.call('RENAME', KEYS[1], KEYS[2])", "2", &b, &a]);
        client.must_int(&["COPY", &a, &b], 1);
        client.must_err(&["RENAME", &a, &beside], "OOM");
        client.must_ok(&["RENAME", &a, &b]);
        client.must_int(&["EXISTS", &a, &beside], 0);
        client.must_int(&["BITPOS", &b, "1"], 160_000_000);
        client.must_int(&["PEXPIRETIME", &b], 9_999_999_999_999);
        must_peak_below(&shards, 36 << 20);
    }
}
