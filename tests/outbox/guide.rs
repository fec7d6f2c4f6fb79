//! The SQL of `docs/use/outbox.md`, as it stands there. `make applications` tests the adapters.

use super::usual;
use crate::support::in_tests;

/// The guide's code block in `language` that has `words`.
pub(super) fn block(language: &str, words: &str) -> String {
    let guide = std::fs::read_to_string(in_tests("../docs/use/outbox.md")).unwrap();
    let opening = format!("```{language}\n");
    let mut blocks = guide.split(&opening).skip(1).map(|rest| rest.split_once("```").unwrap().0);
    blocks.find(|block| block.contains(words)).expect(words).to_owned()
}

#[test]
fn its_first_row_applies() {
    let (_shards, weft, outbox, _) = usual();
    weft.client().must_ok("SET item:7 old");
    let _relay = outbox.relay("");
    outbox.sql.run(&block("sql", "COMMIT"));
    outbox.must_drain();
    weft.client().must_int("LLEN queue:mail", 1);
    weft.client().must_nil("GET item:7");
}
