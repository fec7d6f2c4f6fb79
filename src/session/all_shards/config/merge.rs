//! The one value that CONFIG GET shows for a parameter in which the shards differ.
//!
//! A server that restarts or is promoted lacks what CONFIG SET has set. Applications set a parameter again if CONFIG GET shows that it is
//! lost, so the other shards must not hide that.

use std::collections::HashMap;

use bytes::Bytes;

use super::Parameters;

/// The parameters of the first of `shards`, each with the value that stands for all shards.
pub(super) fn merged(shards: &[Parameters]) -> Parameters {
    let mut values: HashMap<Bytes, Vec<Bytes>> = HashMap::new();
    for (name, value) in shards.iter().flatten() {
        values.entry(name.clone()).or_default().push(value.clone());
    }
    let mut shown = shards.first().cloned().unwrap_or_default();
    for (name, value) in &mut shown {
        let all = values.remove(&name[..]).unwrap_or_default();
        if all.iter().any(|other| *other != *value) {
            *value = if name[..] == b"notify-keyspace-events"[..] { common_events(&all) } else { rarest(&all) };
        }
    }
    shown
}

/// The flags of `notify-keyspace-events` that all `values` have.
fn common_events(values: &[Bytes]) -> Bytes {
    let mut common: Vec<u8> = Vec::new();
    for flag in values.iter().flat_map(|value| value.iter()) {
        let is_everywhere = values.iter().all(|value| value.contains(flag) || value.contains(&b'A') && CLASSES_OF_A.contains(flag));
        if is_everywhere && !common.contains(flag) {
            common.push(*flag);
        }
    }
    common.into()
}

/// The first of the `values` that the fewest shards have.
fn rarest(values: &[Bytes]) -> Bytes {
    values.iter().min_by_key(|value| values.iter().filter(|other| other == value).count()).cloned().unwrap_or_default()
}

/// The classes of events for which the flag `A` stands at every server.
const CLASSES_OF_A: &[u8] = b"g$lshzxetd";
