//! The report for a server on which no request was heard. It plans for memory, and has no verdict, because that rests on requests.

use std::fmt::{Display, Formatter, Result};

use serde::Serialize;
use weft_routing::slot_map::Mode;

use crate::cost::MEASURED_SHARDS;
use crate::memory::Memory;
use crate::page::{counted, wrapped};
use crate::report::PROPOSED_SHARDS_MAX;
use crate::source::Source;

/// Where the data of an idle server would be. Its fields are those of a [`Report`](crate::Report) with the same names.
#[derive(Debug, Serialize)]
pub struct IdleReport {
    requests: u64,
    shards: u16,
    shards_proposed: bool,
    cluster: bool,
    memory: Memory,
    notes: Vec<String>,
}

impl IdleReport {
    /// Plans for `wanted_shards`, or else proposes a number. `None` without a sample of the keys.
    pub fn new(source: &Source, mode: Mode, wanted_shards: Option<u16>) -> Option<Self> {
        let rules = if mode == Mode::Static { &source.rules[..] } else { &[] };
        let shards =
            wanted_shards.unwrap_or_else(|| Memory::shards_needed(&source.stored, mode, MEASURED_SHARDS, PROPOSED_SHARDS_MAX, rules));
        let memory = Memory::new(&source.stored, mode, shards, rules)?;
        let mut notes = Vec::from_iter(source.notes.iter().map(|note| (*note).to_owned()));
        notes.push(NO_VERDICT.to_owned());
        notes.extend(memory.remarks());
        Some(Self { requests: 0, shards, shards_proposed: wanted_shards.is_none(), cluster: mode == Mode::Cluster, memory, notes })
    }
}

impl Display for IdleReport {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let origin = if self.shards_proposed { " (proposed; --shards sets another number)" } else { "" };
        writeln!(f, "The data of an idle server, placed on {}{origin}", counted(self.shards.into(), "shard"))?;
        for note in &self.notes {
            wrapped(f, "Note: ", note)?;
        }
        self.memory.fmt(f)
    }
}

const NO_VERDICT: &str = "No request was seen, so this report plans only for memory. For a verdict, listen while the application is busy.";
