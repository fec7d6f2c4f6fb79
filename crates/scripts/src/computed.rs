//! Keys that a script does not declare, but whose names the analysis computes from the call, such as `'accounts:' .. ARGV[1]`.
//!
//! If one participant has these and the declared keys, the call [declares](declared) them, and is then like any other proven call.

use bytes::Bytes;
use weft_redis::command::script::{Analysis, KeyName, Unproven};
use weft_redis::resp::Request;
use weft_routing::route::{self, Located, Routed};
use weft_routing::slot_map::SlotMap;
use weft_settings::ways::Optimization;
use weft_txn::protocol::lua_text::{ARGUMENTS, keys_of};

use crate::sandbox::{proven_reach, with_hidden};

/// The keys that `call` may use beside its declared ones, by the `analysis` of its script. Empty if there are more than `count_max`, or
/// more than a call usually uses.
pub fn names(analysis: &Analysis, call: &Request, count_max: usize) -> Vec<KeyName> {
    names_beside(analysis, call, 0, count_max)
}

/// `call` with its computed keys among its KEYS. `None` unless that gives it a proof that it lacks, one participant has all of these keys,
/// and the script cannot see the difference.
pub fn declared(analysis: &Analysis, call: &Routed, map: &SlotMap, count_max: usize) -> Option<Routed> {
    let count = call.keys.len();
    if !analysis.ignores_keys_behind(count) || proven_reach(analysis, &call.request, map.affinity()) != Err(Unproven::ForeignKey) {
        return None;
    }
    let more = Vec::from_iter(names(analysis, &call.request, count_max).into_iter().map(|name| Bytes::from(name.text)));
    if more.is_empty() || keys_of(&call.request) != Some(count) {
        return None;
    }
    let request = with_hidden(&call.request, count, &more);
    let Ok(Located::One(place, keys)) = route::locate(map, call.place.db, call.spec, &request) else { return None };
    proven_reach(analysis, &request, map.affinity()).ok()?;
    Some(Routed::new(call.spec, request, place, keys))
}

/// Like [`names`], for a `call` whose last `hidden` keys the script does not see. These are left out.
pub fn names_beside(analysis: &Analysis, call: &Request, hidden: usize, count_max: usize) -> Vec<KeyName> {
    if analysis.uses_only_keys() || !Optimization::Proofs.is_allowed() {
        return Vec::new();
    }
    let words = Vec::from_iter(call.args_from(ARGUMENTS));
    let Some((keys, args)) = keys_of(call).and_then(|count| words.split_at_checked(count)) else { return Vec::new() };
    let Ok(names) = analysis.names(&keys[..keys.len() - hidden], args) else { return Vec::new() };
    let mut more: Vec<KeyName> = Vec::new();
    for name in names {
        if name.is_prefix || route::is_internal(&name.text) || keys.contains(&&name.text[..]) {
            continue;
        }
        match more.iter_mut().find(|known| known.text == name.text) {
            Some(known) => known.is_certain |= name.is_certain,
            None => more.push(name),
        }
        if more.len() > count_max.min(COMPUTED_MAX) {
            return Vec::new();
        }
    }
    more
}

/// A loop over ARGV may name many more keys than a call uses. The search finds those that it does.
const COMPUTED_MAX: usize = 16;
