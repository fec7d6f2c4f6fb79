//! Rules about databases, as Valkey 9.1 has them: `alldbs`, `resetdbs` and `db=0,1`.

use std::collections::BTreeSet;

use crate::command::{Categories, CommandSpec, Handling, needs};
use crate::resp::Request;

/// The numbers after `db=`.
pub(super) fn parse(list: &[u8]) -> Option<BTreeSet<u32>> {
    list.split(|byte| *byte == b',').map(number).collect()
}

/// The rule that allows just these.
pub(super) fn rule(allowed: &BTreeSet<u32>) -> String {
    if allowed.is_empty() { "resetdbs".to_owned() } else { format!("db={}", Vec::from_iter(allowed.iter().map(u32::to_string)).join(",")) }
}

/// Whether `request` of a client in database `db` keeps to those that are `allowed`. The command itself refuses what is no number.
pub(super) fn admit(allowed: &BTreeSet<u32>, spec: &'static CommandSpec, request: &Request, db: u32) -> bool {
    let admits_from = |first| request.args_from(first).filter_map(number).all(|named| allowed.contains(&named));
    let uses_data = || {
        spec.categories().intersects(Categories::KEYSPACE | Categories::READ | Categories::WRITE)
            || matches!(spec.handling, Handling::Script | Handling::Learnt(_))
            || !needs(spec, request).is_empty()
    };
    match spec.name {
        "flushall" => false,
        "select" | "swapdb" => admits_from(1),
        "move" => allowed.contains(&db) && admits_from(2),
        "copy" => allowed.contains(&db) && admits_from(3),
        _ => allowed.contains(&db) || !uses_data(),
    }
}

fn number(word: &[u8]) -> Option<u32> {
    str::from_utf8(word).ok()?.parse().ok()
}
