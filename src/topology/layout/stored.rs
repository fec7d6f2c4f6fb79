//! A layout as a shard stores it: format 1, one string in database 0.
//!
//! ```text
//! 1 <epoch> <mover> <fence> <origin> <member> <the layout as JSON>
//! ```
//!
//! Every new connection reads the numbers. A proxy reads the JSON only when the epoch is new to it.

use serde::{Deserialize as _, Deserializer, Serializer};

use super::Layout;
use crate::node_addr::NodeAddr;
use crate::slot::SLOT_COUNT;

/// The name of the key.
pub const KEY: &str = "__weft:m";

/// Stores `ARGV[2]` unless the shard has an epoch above `ARGV[1]`, and answers what the shard has then.
pub const STORE: &str = "#!lua flags=allow-oom
local stored = redis.call('GET', KEYS[1])
if stored and (tonumber(string.match(stored, '^1 (%d+) ')) or math.huge) > tonumber(ARGV[1]) then return stored end
redis.call('SET', KEYS[1], ARGV[2])
return ARGV[2]";

/// The numbers before the JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// See [`Layout::epoch`].
    pub epoch: u64,
    /// See [`Layout::fence`].
    pub fence: u64,
    /// See [`Layout::origin`].
    pub origin: u64,
    /// The [`id`](super::Member::id) of the member that this server is.
    pub member: u64,
}

impl Head {
    /// The `member` of a server that was removed. It keeps the last layout, for files that still list it.
    pub const REMOVED: u64 = u64::MAX;

    /// The command that reads enough for [`parse`](Self::parse).
    pub const READ: [&str; 4] = ["GETRANGE", KEY, "0", "111"];

    /// `None` for another format.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut numbers = text.strip_prefix(b"1 ")?.split(|byte| *byte == b' ').map(|word| str::from_utf8(word).ok()?.parse().ok());
        Some(Self { epoch: numbers.next()??, fence: numbers.nth(1)??, origin: numbers.next()??, member: numbers.next()?? })
    }
}

impl Layout {
    /// The text for the server of the member with the id `member`.
    pub fn text(&self, member: u64) -> String {
        let json = serde_json::to_string(self).unwrap_or_default();
        format!("1 {} {} {} {} {member} {json}", self.epoch, self.mover(), self.fence(), self.origin)
    }

    /// `None` for another format, and for a layout that weft cannot have written.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let layout: Self = serde_json::from_slice(text.strip_prefix(b"1 ")?.splitn(6, |byte| *byte == b' ').nth(5)?).ok()?;
        let all = layout.members.iter().flat_map(|member| [&member.slots, &member.goal]).chain(layout.step().map(|step| &step.slots));
        let is_sound = all.flatten().all(|range| *range.end() < SLOT_COUNT)
            && (1..1 << 48).contains(&layout.epoch)
            && layout.reshard.as_ref().is_none_or(|reshard| reshard.hold_ms <= u32::MAX.into() && reshard.rate != Some(0))
            && layout.pool.as_ref().is_none_or(|(pool, _)| pool.servers.len() <= layout.members.len())
            && layout.member(layout.decider()).is_some();
        is_sound.then_some(layout)
    }
}

/// A unix socket is stored as `/path:1`. Earlier versions read only `host:port`, and their files may reach the same server by TCP.
pub(super) fn write_address<S: Serializer>(address: &NodeAddr, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&address.path().map_or_else(|| address.to_string(), |path| format!("{path}:1")))
}

pub(super) fn read_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeAddr, D::Error> {
    NodeAddr::deserialize(deserializer).map(|address| NodeAddr::socket(address.host()).unwrap_or(address))
}
