//! The servers whose commands differ from those of the others.
//!
//! A prepare asks its own server for each command. But a record moves with its slot, and the next server may lack one at commit.

use std::collections::BTreeSet;

use weft_shards::topology::Facts;

use super::{Finding, problems};

/// The findings among the servers that have these `facts`. What all of them lack is no difference.
pub(super) fn of(facts: &Facts) -> Vec<Finding> {
    let probed = || facts.values().map(|facts| &facts.probed);
    let is_elsewhere = |name: &&str| probed().filter_map(|other| other.lacking.as_ref()).any(|lacking| !lacking.contains(name));
    let all_modules = BTreeSet::from_iter(probed().flat_map(|other| other.modules.iter().flatten()));
    let mut findings = Vec::new();
    for (address, facts) in facts {
        let commands = facts.probed.lacking.iter().flatten().copied().filter(is_elsewhere);
        findings.extend(finding("lacks, has renamed or forbids commands", commands).map(|finding| finding.at(address)));
        if let Some(own) = &facts.probed.modules {
            let modules = all_modules.iter().filter(|name| !own.contains(name)).map(|name| name.as_str());
            findings.extend(finding("lacks modules", modules).map(|finding| finding.at(address)));
        }
    }
    findings
}

fn finding<'a>(what: &str, names: impl Iterator<Item = &'a str>) -> Option<Finding> {
    let names = Vec::from_iter(names).join(", ");
    (!names.is_empty()).then(|| problems::COMMANDS.found(format!("it {what} that other shards have: {names}")))
}
