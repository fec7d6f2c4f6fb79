//! No copy leaves search indexes or compaction rules behind, unless the operator accepts that.

use super::*;
use crate::commands::write_back::SERIES;
use crate::ops::reshard::layout_at;
use crate::support::library;

/// The commands that copy the keys of a single shard to `target`, and what each prints when it has.
fn copies(target: &Shards) -> [(String, &'static str); 4] {
    [
        (format!("{BACKUP} stream --read stream"), "has the backup"),
        (format!("{BACKUP} scan --read scan"), "has the backup"),
        (format!("reshard --add new={}", target.servers()[0].address()), "no reshard is under way"),
        (to(target), FOLLOWS),
    ]
}

/// Checks that each copy of a server with `module` fails with `words` after the `commands`, unless it accepts the `check`.
fn must_refuse_all(module: &str, commands: &str, words: &str, check: &str) {
    for turn in 0..4 {
        let [source, target] = [(); 2].map(|()| Shards::fixed_with(Flavor::main(), 1, &["--loadmodule", module]));
        run(&mut source.servers()[0].client(), commands);
        let (operator, (copy, success)) = (Operator::of(&source), &copies(&target)[turn]);
        operator.must_fail(copy, words);
        assert!(layout_at(&source.servers()[0]).is_none() && target.client_keys().is_empty());
        operator.until(&format!("{copy} --accept {check}"), success);
    }
}

#[test]
fn a_series_with_a_compaction_rule_is_not_copied() {
    must_refuse_all(&SERIES, "TS.CREATERULE {a}raw {a}mean AGGREGATION avg 10", "would lose its compaction rule", "compactions");
}

#[test]
fn a_rule_that_is_created_during_a_migration_stops_it() {
    let [source, target] = [(); 2].map(|()| Shards::fixed_with(Flavor::main(), 1, &["--loadmodule", &SERIES]));
    let (weft, operator) = (Weft::start(&source), Operator::of(&source));
    run(&mut weft.client(), "TS.ADD raw 1 1,TS.ADD mean 1 1");
    let mut mover = operator.until(&format!("{} --read scan", to(&target)), FOLLOWS);
    weft.client().must_ok("TS.CREATERULE raw mean AGGREGATION avg 10");
    assert_eq!(mover.must_exit().code(), Some(1));
    assert!(mover.log().contains("would lose its compaction rule"), "{}", mover.log());
}

#[test]
fn a_target_must_have_the_search_indexes() {
    let module = library("newer").display().to_string();
    must_refuse_all(&module, "FT.CREATE docs,SET k v", "search index `docs`", "indexes");

    let [source, target] = [(); 2].map(|()| Shards::fixed_with(Flavor::main(), 1, &["--loadmodule", &module]));
    let operator = Operator::of(&source);
    run(&mut source.servers()[0].client(), "FT.CREATE docs");
    run(&mut target.servers()[0].client(), "FT.CREATE docs");
    let _mover = operator.until(&to(&target), FOLLOWS);
    operator.must_run(&format!("{SWITCH} --accept writers"));
    run(&mut target.servers()[0].client(), "FT.CREATE later");
    operator.must_fail(&format!("{BACK} --accept writers"), "lacks the search index `later`");
}

#[test]
fn a_snapshot_with_an_index_or_a_rule_is_not_restored() {
    let target = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::of(&target);
    let index = b"\xf7\x81\x7e\xdf\xe2\x9d\xd7\xb1\xd0\x02\x02\x02\x02\x01\x00";
    // The first fields of the series `m`, whose source is `r`, as version 8 of RedisTimeSeries writes them.
    let series = b"\x07\x01m\x81\x4d\x20\xc1\xf9\x36\x0f\x10\x08\x05\x01m\x02\0\x02\0\x02\0\x02\0\x04\0\0\0\0\0\0\0\0\x02\0\x02\0\x02\x01\x05\x01r\0";
    for (name, item, words) in [("index", &index[..], "such as search indexes"), ("series", series, "would lose its compaction rule")] {
        std::fs::write(operator.path(name), [b"REDIS0009\xfe\0\0\x01k\x01v", item, b"\xff\0\0\0\0\0\0\0\0"].concat()).unwrap();
        operator.must_fail(&format!("restore --from {name}"), words);
    }
    assert!(operator.must_run("restore --from index --accept indexes").contains("1 key restored"));
}
