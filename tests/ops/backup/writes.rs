//! Files that are written by the manual's description, with the writes that are hard to replay.

use super::*;

/// An operator of `target` with the file `b` in `format`. Each of `records` is a letter and words.
fn with_file(target: &Shards, format: u8, records: &[Vec<Vec<u8>>]) -> Operator {
    let (operator, mut block, length) = (Operator::of(target), Vec::new(), |length: usize| (length as u32).to_le_bytes());
    for record in records.iter().chain([&words("E 5000")]) {
        block.extend([&record[0][..], &length(record.len() - 1)].concat());
        record[1..].iter().for_each(|word| block.extend([&length(word.len())[..], word].concat()));
    }
    let content = if format == 1 { block } else { zstd::bulk::compress(&block, 3).unwrap() };
    let checksum = crc::Crc::<u64>::new(&crc::CRC_64_XZ).checksum(&[&[0; 8], &content[..]].concat()).to_le_bytes();
    std::fs::write(
        operator.path("b"),
        [format!("weft backup {format}\n").as_bytes(), &length(content.len()), &checksum, &content].concat(),
    )
    .unwrap();
    operator
}

fn words(record: &str) -> Vec<Vec<u8>> {
    record.split(' ').map(Vec::from).collect()
}

fn with_writes(target: &Shards, writes: &str) -> Operator {
    with_file(target, 2, &Vec::from_iter(writes.split(',').map(|write| words(&format!("W 0 {write}")))))
}

#[test]
fn the_last_state_of_a_key_in_format_1_is_restored_and_counted_once() {
    let target = Shards::fixed(Flavor::main(), 2);
    let key = |head, text: &str| [words(head), vec![weft_redis::dump::of_string(text.as_bytes()).to_vec()]].concat();
    let records =
        [key("K 0 a 9", "1"), key("K 0 b 0", "1"), key("K 0 c 0", "1"), key("K 0 a 0", "2"), words("K 0 b 0 "), key("K 0 c 9", "2")];
    assert!(with_file(&target, 1, &records).must_run("restore --from b").contains("1 key restored, 1 expired, 0 left out"));
    Weft::start(&target).client().must_bulk("GET a", "2");
}

#[test]
fn nothing_expires_between_writes_and_their_keys_may_lie_apart() {
    let writes = "SET a 1 PXAT 1000,INCR a,PEXPIREAT a 4000000000000,RENAME a b,SET gone 1 PXAT 6000,INCR gone,\
        HSET h f 1 g 1,HPEXPIREAT h 1000 FIELDS 2 f g,HINCRBY h f 1,HPERSIST h FIELDS 1 f,\
        SADD s 1,SADD t 2,SUNIONSTORE u s t,DEL s,SADD s 3,SET t text";
    for (mode, flavor) in Mode::ALL.into_iter().zip([Flavor::Valkey, Flavor::Redis8]) {
        let target = Shards::start(mode, flavor, 3);
        let operator = with_writes(&target, writes);
        assert!(operator.must_run("restore --from b").contains("5 keys restored, 1 expired, 0 left out"));
        let weft = Weft::start(&target);
        let mut client = weft.client();
        client.must_int("PEXPIRETIME b", 4_000_000_000_000);
        client.must_reply("MGET b t", Reply::array(["2", "text"]));
        client.must_reply("HGETALL h", Reply::array(["f", "2"]));
        client.must_reply("SMEMBERS s", Reply::array(["3"]));
        client.must_int("DEL s u", 2);
        assert!(operator.must_run("restore --from b --live --match u").contains("1 key restored"));
        client.must_reply("SMEMBERS u", Reply::array(["1", "2"]));
        client.must_int("DBSIZE", 4);
    }
}

#[test]
fn a_write_that_the_target_lacks_matters_only_to_the_keys_that_depend_on_it() {
    let (target, writes) = (Shards::fixed(Flavor::Redis7, 2), "VADD a VALUES 2 1 1 e,RENAME a b,SET a 1");
    let operator = with_writes(&target, writes);
    operator.must_fail("restore --from b", "nothing is restored: `b` in database 0 needs VADD, which these servers lack");
    assert!(operator.must_run("restore --from b --match a").contains("1 key restored"));
    let target = Shards::fixed(Flavor::Redis8, 2);
    restored(&with_writes(&target, writes).path("b"), &target).client().must_int("VCARD b", 1);
}

#[test]
fn the_hincrbyfloat_of_redis_8_is_restored_where_fields_cannot_expire() {
    let target = Shards::fixed(Flavor::main(), 1);
    restored(&with_writes(&target, "HSETEX h KEEPTTL FIELDS 1 f 1.5").path("b"), &target).client().must_bulk("HGET h f", "1.5");
}

#[test]
fn a_write_that_the_target_rejects_fails_the_restore_but_costs_no_other_key() {
    let target = Shards::fixed(Flavor::Redis7, 2);
    with_writes(&target, "XADD s 1-1 a 1,XTRIM s MAXLEN 0 KEEPREF,INCR n").must_fail("restore --from b", "rejected 1 writes of the backup");
    let weft = crate::support::Weft::start(&target);
    weft.client().must_bulk("GET n", "1");
    weft.client().must_int("XLEN s", 1);
}

#[test]
fn a_flush_is_of_one_source() {
    let target = Shards::fixed(Flavor::main(), 2);
    let records = "W 0 SET a 1,O 1,W 0 MSET b 2 c 3,W 0 FLUSHDB,W 0 INCRBY b 2,W 0 COPY b d,O 2,W 5 INCR e,W 0 FLUSHALL";
    let operator = with_file(&target, 2, &Vec::from_iter(records.split(',').map(words)));
    assert!(operator.must_run("restore --from b").contains("3 keys restored, 0 expired, 0 left out"));
    Weft::start(&target).client().must_reply("MGET a b d", Reply::array(["1", "2", "2"]));
}
