//! Keys of every type, with a function and a script, and what a client reads of them.

use crate::support::{Client, Reply};

/// Questions, and their replies before a copy.
pub(crate) struct Values(Vec<(String, Reply)>);

/// Writes the values. Only some servers have `expiring_fields`.
pub(crate) fn fill(client: &mut Client, expiring_fields: bool) -> Values {
    let many = |command: &str| (0..1200).fold(command.to_owned(), |words, number| format!("{words} {number} m{number}"));
    let writes = "SET text v PXAT 9007199254740993,SETRANGE long 1500000 x,PFADD counted a b c,GEOADD places 13.4 52.5 here,SADD few 1 2 3,\
        HSET small a 1 b 2,XADD stream 1 a 1,XADD stream 2 a 2,XADD stream 3 a 3,XGROUP CREATE stream group 0,\
        XREADGROUP GROUP group me COUNT 2 STREAMS stream >,XDEL stream 2,XGROUP CREATE empty group 0 MKSTREAM,PEXPIREAT list 99999999999999";
    let reads = "GET text,PEXPIRETIME text,STRLEN long,GETRANGE long -2 -1,PFCOUNT counted,GEOHASH places here,SORT few,HMGET small a b,\
        XRANGE stream - +,XPENDING stream group,XPENDING empty group,LRANGE list 0 -1,PEXPIRETIME list,SORT set ALPHA,HLEN hash,HGET hash 77,\
        ZRANGE sorted 0 -1 WITHSCORES,PEXPIRETIME sorted,FCALL len 1 long";
    let writes = writes.split(',').chain(expiring_fields.then_some("HPEXPIREAT small 9999999999999 FIELDS 1 a"));
    let reads = reads.split(',').chain(expiring_fields.then_some("HPEXPIRETIME small FIELDS 2 a b"));
    let library = "#!lua name=lib\nredis.register_function('len', function(keys) return redis.call('STRLEN', keys[1]) end)";
    client.must_bulk(&["FUNCTION", "LOAD", "REPLACE", library], "lib");
    client.must_err("SCRIPT LOAD (", "ERR");
    client.must_err(&["SCRIPT", "LOAD", "#!none\nreturn 1"], "ERR");
    client.must_reply(&format!("SCRIPT EXISTS {}", sha1_smol::Sha1::from("(").digest()), Reply::array([0]));
    let digest = client.call(&["SCRIPT", "LOAD", "return redis.call('GET', KEYS[1])"]).text().unwrap();
    let mut call = |command: String| match client.call(&command) {
        Reply::Error(error) => panic!("{command}: {error:?}"),
        reply => (command, reply),
    };
    ["RPUSH list", "SADD set", "HSET hash", "ZADD sorted"]
        .map(many)
        .into_iter()
        .chain(writes.map(str::to_owned))
        .for_each(|write| drop(call(write)));
    Values(reads.map(str::to_owned).chain([format!("EVALSHA {digest} 1 text")]).map(call).collect())
}

impl Values {
    #[track_caller]
    pub(crate) fn must_be_at(&self, client: &mut Client) {
        for (question, reply) in &self.0 {
            client.must_reply(question, reply.clone());
        }
    }
}
