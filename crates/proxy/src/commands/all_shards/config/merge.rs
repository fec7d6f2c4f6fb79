//! The one value that CONFIG GET shows for a parameter in which the shards differ.
//!
//! A server that restarts or is promoted lacks what CONFIG SET has set. Applications set a parameter again if CONFIG GET shows that it is
//! lost, so the other shards must not hide that. CONFIG SET reaches all primaries: if any has come since then, the newest one has.
//!
//! So the value is that of the primary that weft has last seen restart or take over, or else the rarest. For `notify-keyspace-events` it
//! has the events that all of them send.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Instant;

use bytes::Bytes;

use super::Parameters;

/// A primary's reply to CONFIG GET.
pub(super) struct Answer {
    pub(super) parameters: Parameters,
    /// When weft has first met this run of the primary. That is one moment for all which it found at its start.
    pub(super) since: Option<Instant>,
}

/// The parameters of the first of `answers`, each with the value that stands for all shards.
pub(super) fn merged(answers: &[Answer]) -> Parameters {
    let mut values: HashMap<&Bytes, Vec<_>> = HashMap::new();
    for answer in answers {
        for (name, value) in &answer.parameters {
            values.entry(name).or_default().push((value.clone(), answer.since));
        }
    }
    let mut shown = Parameters::new();
    for (name, _) in answers.iter().take(1).flat_map(|first| &first.parameters) {
        let (all, since): (Vec<_>, Vec<_>) = values.get(name).into_iter().flatten().cloned().unzip();
        let value = if name == "notify-keyspace-events" { common_events(&all) } else { newest(&all, &since) };
        shown.push((name.clone(), value));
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

/// The one of `values` whose primary is the newest by `since`. Among equals, the one that the fewest shards have.
fn newest(values: &[Bytes], since: &[Option<Instant>]) -> Bytes {
    let mut counts: HashMap<&Bytes, usize> = HashMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }
    let chosen = values.iter().zip(since).min_by_key(|(value, since)| (Reverse(**since), counts.get(value)));
    chosen.map(|(value, _)| value.clone()).unwrap_or_default()
}

/// The classes of events for which the flag `A` stands at every server.
const CLASSES_OF_A: &[u8] = b"g$lshzxetd";
