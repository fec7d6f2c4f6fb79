//! The commands that `weft advise` prints work from the server that it has heard.

use weft_advise::{Source, SourceKind};

use super::rules::advice_at;
use super::{CART, for_users};
use crate::support::{Flavor, Operator, Shards, Weft};

/// The arguments of the commands that it prints for carts, as a shell would pass them.
fn commands(source: Source) -> Vec<String> {
    let report = advice_at(source, &for_users(CART));
    let lines = report["next_steps"].as_array().unwrap().iter().flat_map(|step| step["commands"].as_array().unwrap());
    lines.map(|line| line.as_str().unwrap().strip_prefix("weft ").unwrap().trim_end_matches(" &").replace('\'', "")).collect()
}

fn fill_carts(weft: &Weft) {
    let mut client = weft.client();
    for user in 0..CARTS {
        client.must_ok(&["MSET", &format!("cart:{user}:items"), "1", &format!("cart:{user}:total"), "1"]);
    }
}

#[track_caller]
fn must_have_whole_carts(shards: &Shards) {
    let keys = shards.client_keys();
    assert_eq!(keys.len(), 2 * CARTS);
    for (shard, key) in &keys {
        assert!(keys.contains(&(*shard, key.replace("items", "total"))), "{keys:?}");
    }
}

const CARTS: usize = 20;

#[test]
fn from_one_redis_they_migrate() {
    let source = Shards::fixed(Flavor::main(), 1);
    let target = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&source);
    fill_carts(&weft);
    let mut commands = commands(Source { kind: SourceKind::Server, ..Source::default() });
    for command in &mut commands {
        *command = command.replace("PRIMARY", &source.servers()[0].address().to_string());
        for (server, number) in target.servers().iter().zip(1..) {
            *command = command.replace(&format!("NEW_{number}"), &server.address().to_string());
        }
    }
    let [_start, copy, switch, finish] = <[String; 4]>::try_from(commands).unwrap();

    let operator = Operator::with("");
    let _mover = operator.until(&copy, "all keys are copied");
    operator.must_run(&switch);
    operator.must_run(&finish);
    must_have_whole_carts(&target);
}

#[test]
fn from_a_weft_they_reshard() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    fill_carts(&weft);
    let [reshard] = <[String; 1]>::try_from(commands(Source { kind: SourceKind::Weft, ..Source::default() })).unwrap();
    Operator::of(&shards).must_run(&reshard);
    must_have_whole_carts(&shards);
}
