//! Where the server of a static shard is found.

use serde::{Deserialize, Serialize};
use weft_settings::config::{StaticConfig, StaticShard};
use weft_settings::node_addr::NodeAddr;

use super::{Member, stored};

/// [`Member::address`] and [`Member::sentinel`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    #[serde(serialize_with = "stored::write_address", deserialize_with = "stored::read_address")]
    address: NodeAddr,
    sentinel: Option<(String, Vec<NodeAddr>)>,
}

impl Location {
    /// Where a file has `shard`.
    pub fn of(shard: &StaticShard) -> Self {
        Member::new(0, shard, Vec::new()).location()
    }

    /// Whether both lead to the same server by their words alone.
    pub fn is(&self, other: &Self) -> bool {
        match (&self.sentinel, &other.sentinel) {
            (Some((master, sentinels)), Some((same, others))) => master == same && sentinels.iter().any(|one| others.contains(one)),
            _ => self == other,
        }
    }

    /// A shard called `name` at this place. Its sentinels are asked like those of `file`.
    pub fn shard(&self, name: &str, file: &StaticConfig) -> StaticShard {
        let sentinel = self.sentinel.clone().map(|(master, sentinels)| file.other_sentinels(master, sentinels));
        StaticShard { name: name.to_owned(), address: self.address.clone(), sentinel, slots: Vec::new() }
    }
}

impl Member {
    /// Where the layout has it.
    pub fn location(&self) -> Location {
        Location { address: self.address.clone(), sentinel: self.sentinel.clone() }
    }
}
