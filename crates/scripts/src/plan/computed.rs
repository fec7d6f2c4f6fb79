//! Keys that a script does not declare, but whose names the analysis computes from the call, such as `'accounts:' .. ARGV[1]`.
//!
//! If one participant has these and the declared keys, the call [declares](super::CallPlan::with_computed_keys) them, and is then like any
//! other proven call.
//!
//! A script that uses `#KEYS` or loops over KEYS is exempt.

use weft_redis::command::script::{Analysis, KeyName, Unproven};
use weft_routing::route;
use weft_settings::ways::Optimization;

use super::call::Call;

/// The keys that `call` may use beside those that it has, by the `analysis` of its script. Empty if it would then have more than
/// `hidden_max` hidden ones, or more than a call usually uses.
pub(super) fn names(analysis: &Analysis, call: &Call<'_>, hidden_max: usize) -> Vec<KeyName> {
    if analysis.uses_only_keys() || !Optimization::Proofs.is_allowed() {
        return Vec::new();
    }
    let count_max = hidden_max.saturating_sub(call.hidden).min(COMPUTED_MAX);
    let mut more: Vec<KeyName> = Vec::new();
    for name in all_names(analysis, call).unwrap_or_default() {
        if name.is_prefix || route::is_internal(&name.text) || call.key_names().any(|key| key == name.text) {
            continue;
        }
        match more.iter_mut().find(|known| known.text == name.text) {
            Some(known) => known.is_certain |= name.is_certain,
            None => more.push(name),
        }
        if more.len() > count_max {
            return Vec::new();
        }
    }
    more
}

/// All names that `call` may build, also those of its own keys, and those of which only the beginning is known.
pub(super) fn all_names(analysis: &Analysis, call: &Call<'_>) -> Result<Vec<KeyName>, Unproven> {
    let (keys, args) = call.lists();
    analysis.names(&keys, &args)
}

/// A loop over ARGV may name many more keys than a call uses. The search finds those that it does.
const COMPUTED_MAX: usize = 16;
