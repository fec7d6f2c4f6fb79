//! Which writes stay right although a shard evicts their locks. Transactions, scripts and `weft advise` all judge by this.

use super::CommandSpec;
use crate::resp::{Request, is_option};

/// Whether a lost lock cannot make the write `request` wrong. If it `rests_on_reads`, a script may have chosen it for values that another
/// client has changed since. Then only a deletion is harmless, because a cache may drop any key at any time.
pub fn is_harmless_write(spec: &CommandSpec, request: &Request, rests_on_reads: bool) -> bool {
    let is_about_expiry = |option: &[u8]| ["EX", "PX", "EXAT", "PXAT", "KEEPTTL"].iter().any(|name| is_option(option, name));
    match spec.name {
        "del" | "unlink" => true,
        _ if rests_on_reads => false,
        "mset" | "setex" | "psetex" | "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" => true,
        // Only an MSETEX without a condition can be split.
        "msetex" => spec.split(request).is_some(),
        "set" => request.args_from(3).all(|word| is_about_expiry(word) || !word.first().is_some_and(u8::is_ascii_alphabetic)),
        _ => false,
    }
}
