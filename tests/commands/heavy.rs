//! Values that take far more of a server's memory than their DUMP has bytes.

use crate::support::{Flavor, Mode, Server, Shards, Weft};

fn peak_of(server: &Server) -> u64 {
    let info = server.client().call("INFO memory").text().unwrap();
    info.lines().find_map(|line| line.strip_prefix("used_memory_peak:")?.parse().ok()).unwrap()
}

#[track_caller]
pub(super) fn must_peak_below(shards: &Shards, bytes: u64) {
    for server in shards.servers() {
        let peak = peak_of(server);
        assert!(peak < bytes, "a shard has used {peak} bytes");
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn a_sparse_bitmap_moves_within_the_memory_of_its_shards() {
    // DUMP compresses into a buffer of the value's size, which only Redis 8 counts in its peak. A copy would add 20 MB to this.
    let plain = Server::start(Flavor::main(), &[]);
    plain.client().must_int("SETBIT k 160000000 1", 0);
    plain.client().call("DUMP k");
    let peak_max = peak_of(&plain) + (14 << 20);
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
        must_peak_below(&shards, peak_max);
    }
}
