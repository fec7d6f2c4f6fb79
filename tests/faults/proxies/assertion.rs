//! An assertion fails in the middle of a transaction. Only that attempt ends, and it is resolved like that of a dead proxy.

use super::*;
use crate::support::Administered;

#[test]
fn a_failed_assertion_ends_one_transaction_whole_and_is_reported() {
    let shards = static_shards(2);
    for (moment, applied) in [("before-prepare:2", false), ("before-commit:2", true)] {
        let keys = keys(&shards, 2, moment);
        let mut admin = Administered::with(short_lease(&shards).env("WEFT_FAILPOINT", &format!("assert-{moment}")));
        admin.weft.process().expect_panic();
        let (mut client, mut bystander) = (admin.weft.client(), admin.weft.client());
        bystander.must_ok("SET bystander here");
        send_transaction(&mut client, increments(&keys));
        assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNUNKNOWN")), "{moment}");

        bystander.must_bulk("GET bystander", "here");
        send_transaction(&mut client, increments(&keys));
        assert_eq!(client.receive(), integers([1 + i64::from(applied); 2]), "{moment}");
        assert_eq!(admin.metric("weft_assertions_failed_total"), 1.0);
        assert!(admin.weft.process().log().lines().any(|line| line.contains("ERROR") && line.contains("has chosen this moment")));
    }
}
