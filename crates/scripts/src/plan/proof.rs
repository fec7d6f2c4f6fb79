//! Whether one call of a script provably keeps to its keys and their groups, so that the sandbox could refuse it nothing.
//!
//! `tests/txn/affinity/proofs.rs` generates scripts, and runs the proven calls in the sandbox, which must refuse them nothing.

use foldhash::HashSet;
use weft_redis::command::script::{Analysis, KeyName, Unproven};
use weft_redis::resp::Request;
use weft_routing::route::{Reach, is_internal};
use weft_settings::affinity::Affinity;
use weft_settings::ways::Optimization;
use weft_txn::protocol::lua_text::{ARGUMENTS, keys_of};

use crate::sandbox::stem;

/// How far `call` reaches at most, by the `analysis` of its script.
///
/// # Errors
/// The call may use other keys than those of its groups.
pub fn proven_reach(analysis: &Analysis, call: &Request, affinity: &Affinity) -> Result<Reach, Unproven> {
    if analysis.uses_only_keys() {
        return Ok(Reach::Keys);
    }
    if !Optimization::Proofs.is_allowed() {
        return Err(Unproven::Disabled);
    }
    let words = Vec::from_iter(call.args_from(ARGUMENTS));
    let (keys, args) = keys_of(call).and_then(|count| words.split_at_checked(count)).ok_or(Unproven::KeyCount)?;
    let names = analysis.names(keys, args)?;
    let declared: HashSet<&[u8]> = keys.iter().copied().collect();
    let groups: HashSet<&[u8]> = keys.iter().filter_map(|key| affinity.group(key)).collect();
    let mut reach = Reach::Keys;
    for KeyName { text, is_prefix, .. } in &names {
        if !is_prefix && declared.contains(&text[..]) {
            continue;
        }
        let decisive = if *is_prefix { stem(text, affinity).ok_or(Unproven::ForeignKey)? } else { text };
        if is_internal(decisive) || !affinity.group(decisive).is_some_and(|group| groups.contains(group)) {
            return Err(Unproven::ForeignKey);
        }
        reach = Reach::Groups;
    }
    Ok(reach)
}
