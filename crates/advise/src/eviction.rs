//! Finds the calls that weft would refuse in front of shards with an `allkeys-*` policy, which may evict its locks and records.

use std::collections::BTreeSet;

use crate::differences::Difference;
use crate::forecast::Forecast;
use crate::workload::Workload;

/// The calls that weft would refuse.
pub(super) struct Refusals {
    /// Their commands, as in the table of requests.
    pub(super) shapes: Vec<String>,
    calls: f64,
    /// Their part of all calls that write.
    pub(super) write_share: f64,
}

impl Refusals {
    /// `None` if weft would run every call of `forecast`.
    pub(super) fn find(workload: &Workload<'_>, forecast: &Forecast<'_>) -> Option<Self> {
        let mut shapes = BTreeSet::new();
        let mut writes = 0.0;
        for (sampled, total) in workload.calls.iter().zip(&forecast.calls) {
            if sampled.call.effects.writes {
                writes += sampled.weight;
            }
            if total.refused_if_evicting > 0.0 && shapes.len() < SHAPES_MAX {
                shapes.insert(sampled.call.title());
            }
        }
        let calls = forecast.total.refused_if_evicting;
        (calls > 0.0).then(|| Self { shapes: Vec::from_iter(shapes), calls, write_share: calls / writes })
    }

    pub(super) fn into_difference(self) -> Difference {
        let reason = "across shards that evict with allkeys-*, a request may only read, or only set and delete";
        Difference { commands: self.shapes, calls: self.calls.ceil() as u64, refused: true, reason }
    }
}

/// A sentence of the verdict names them all.
const SHAPES_MAX: usize = 4;
