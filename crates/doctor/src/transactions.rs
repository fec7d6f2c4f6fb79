//! The findings about transactions. The caller counts them, because only the transaction engine can read their records.

use weft_metrics::Losses;

use super::Finding;
use super::problems::{IN_DOUBT, TORN, UNVOUCHED};

/// The findings for these `losses` and this number of transactions `in_doubt`.
pub fn of_transactions(losses: Losses, in_doubt: u64) -> Vec<Finding> {
    let mut findings = Vec::new();
    if losses.torn > 0 {
        findings.push(TORN.found(format!("{} torn", subject(losses.torn))));
    }
    if losses.has_unvouched {
        findings.push(UNVOUCHED.found("a shard has lost writes from a period with transactions"));
    }
    if in_doubt > 0 {
        findings.push(IN_DOUBT.found(format!("{} still prepared after the lease", subject(in_doubt))));
    }
    findings
}

fn subject(count: u64) -> String {
    if count == 1 { "1 transaction is".to_owned() } else { format!("{count} transactions are") }
}
