//! Finds the servers that are newer than any that this release was tested with.

use weft_shards::topology::ServerFacts;

use super::{Finding, problems};

/// The finding at the server that has these `facts`. A patch release adds no features, so it does not count.
pub(super) fn of(facts: &ServerFacts) -> Option<Finding> {
    let (product, version, (major, minor)) = match facts.valkey_version {
        Some(version) => ("Valkey", version, NEWEST_VALKEY),
        None => ("Redis", facts.version, NEWEST_REDIS),
    };
    let detail = format!("{product} {version} is newer than {major}.{minor}, the newest that this weft was tested with");
    ((version.major, version.minor) > (major, minor)).then(|| problems::UNTESTED_VERSION.found(detail))
}

// The newest servers that `tests/setup.sh` installs.
const NEWEST_REDIS: (u16, u16) = (8, 8);
const NEWEST_VALKEY: (u16, u16) = (9, 1);
