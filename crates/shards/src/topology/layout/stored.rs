//! A layout as a shard stores it: one string in database 0.
//!
//! ```text
//! <format> <epoch> <mover> <fence> <origin> <member> <the layout as JSON>
//! ```
//!
//! Every new connection reads the numbers. A proxy reads the JSON at its start, and when the epoch is new to it.
//! The JSON may end with the [`Stamp`] of its server, and begin with the digest of its affinity rules. Earlier versions skip both.
//!
//! | format | when |
//! |---|---|
//! | `1` | usually |
//! | `2` | it has a migration or a cluster; a version that knows neither refuses the shard |
//! | `3`, `4` | as `1` and `2`, once an operator has changed the rules; a version that goes by the rules of its file refuses the shard |
//! | `R` | the *seal* of a restore that is not complete; every version refuses the shard |

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_settings::node_addr::NodeAddr;

use super::{CLUSTER, Layout, Location, Side, rules_digest};

/// The name of the key.
pub const KEY: &str = "__weft:m";

/// Its name in `slot` of a cluster.
pub fn key_in(slot: Slot) -> String {
    format!("__weft:{{{}}}m", slot.tag())
}

/// Replaces the first byte of the key while a restore is not complete.
pub const SEAL: &str = "R";

/// Why a cluster must not be served as it is, by the key in a node's first slot. A process that passes one mark passes the lesser ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// It may.
    #[default]
    None,
    /// The layout says whether it has the keys.
    Layout,
    /// A restore is not complete.
    Seal,
}

impl Mark {
    /// The mark of a key with the value `stored`.
    pub fn of(stored: &[u8]) -> Self {
        match Layout::parse(stored) {
            _ if stored.is_empty() => Self::None,
            _ if stored.starts_with(SEAL.as_bytes()) => Self::Seal,
            Some(Layout { cluster: Some(_), migration: None, .. }) => Self::None,
            _ => Self::Layout,
        }
    }
}

/// Stores `ARGV[2]` unless the shard has an epoch above `ARGV[1]`, and answers what the shard has then.
///
/// The text must stay as it is: its digest tells whether a weft of any version has stored a layout since the server started.
pub const STORE: &str = "#!lua flags=allow-oom
local stored = redis.call('GET', KEYS[1])
if stored and (tonumber(string.match(stored, '^[12] (%d+) ')) or math.huge) > tonumber(ARGV[1]) then return stored end
redis.call('SET', KEYS[1], ARGV[2])
return ARGV[2]";

/// [`STORE`] for a layout whose rules were changed. That script takes the formats of such layouts for newer than any epoch.
pub const STORE_WITH_RULES: &str = "#!lua flags=allow-oom
local stored = redis.call('GET', KEYS[1])
if stored and (tonumber(string.match(stored, '^[1-4] (%d+) ')) or math.huge) > tonumber(ARGV[1]) then return stored end
redis.call('SET', KEYS[1], ARGV[2])
return ARGV[2]";

/// The numbers with which the text begins.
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
    /// Whether it has the format that can hold a migration.
    pub may_migrate: bool,
    /// The digest of [`Layout::affinity`].
    pub rules: Option<u64>,
}

impl Head {
    /// The `member` of a server that was removed. It keeps the last layout, for files that still list it.
    pub const REMOVED: u64 = u64::MAX;

    /// The command that reads enough for [`parse`](Self::parse).
    pub const READ: [&str; 4] = ["GETRANGE", KEY, "0", "127"];

    /// `None` for another format.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut numbers = behind_format(text)?.split(|byte| *byte == b' ').map(|word| str::from_utf8(word).ok()?.parse().ok());
        let may_migrate = matches!(text, [b'2' | b'4', ..]);
        let digits = json(text).and_then(|json| json.strip_prefix(b"{\"rules1\":")?.split(|byte| *byte == b',').next());
        let rules = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        Some(Self {
            epoch: numbers.next()??,
            fence: numbers.nth(1)??,
            origin: numbers.next()??,
            member: numbers.next()??,
            may_migrate,
            rules,
        })
    }
}

/// Where a weft has reached the server that stores this, if the layout has its shard elsewhere or no more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The place.
    pub location: Location,
    /// Whether that weft had made sure that the server is no copy.
    pub is_checked: bool,
}

/// The JSON of a stored layout.
#[derive(Serialize, Deserialize)]
struct Stamped<L> {
    /// It comes first, for [`Head`].
    #[serde(rename = "rules1", skip_serializing_if = "Option::is_none")]
    rules: Option<u64>,
    #[serde(flatten)]
    layout: L,
    #[serde(rename = "stamp1", skip_serializing_if = "Option::is_none")]
    stamp: Option<Stamp>,
}

impl Stamp {
    /// The stamp of the stored layout `text`.
    pub fn parse(text: &[u8]) -> Option<Self> {
        serde_json::from_slice::<Stamped<()>>(json(text)?).ok()?.stamp
    }
}

impl Layout {
    /// The lowest format that can hold it.
    pub fn format(&self) -> u8 {
        match self {
            Self { migration: Some(_), rules_epoch: Some(_), .. } => 4,
            Self { migration: Some(_), .. } | Self { cluster: Some(_), .. } => 2,
            Self { rules_epoch: Some(_), .. } => 3,
            _ => 1,
        }
    }

    /// The text for the server of the member with the id `member`.
    pub fn text(&self, member: u64) -> String {
        self.stamped_text(member, None)
    }

    /// [`text`](Self::text) with the `stamp` of that server.
    pub fn stamped_text(&self, member: u64, stamp: Option<Stamp>) -> String {
        // A server that was removed hears of no later change, so its rules must refuse no file.
        let rules = self.affinity.as_deref().filter(|_| member != Head::REMOVED).map(rules_digest);
        let json = serde_json::to_string(&Stamped { rules, layout: self, stamp }).unwrap_or_default();
        format!("{} {} {} {} {} {member} {json}", self.format(), self.epoch, self.mover(), self.fence(), self.origin)
    }

    /// `None` for another format, and for a layout that weft cannot have written.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let layout: Self = serde_json::from_slice(json(text)?).ok()?;
        let is_sound = layout.standby().into_iter().chain([&layout.serving()]).all(is_sound)
            && layout.step().is_none_or(|step| step.slots.iter().all(|range| *range.end() < SLOT_COUNT))
            && (text.starts_with(SEAL.as_bytes()) || text[0] == b'0' + layout.format())
            && (1..1 << 48).contains(&layout.epoch)
            && layout.hold_max().as_millis() <= u32::MAX.into()
            && layout.reshard.as_ref().is_none_or(|reshard| reshard.rate != Some(0) && layout.ensure_static().is_ok())
            && (layout.member(layout.decider()).is_some() || layout.cluster.is_some());
        is_sound.then_some(layout)
    }
}

fn json(text: &[u8]) -> Option<&[u8]> {
    behind_format(text)?.splitn(6, |byte| *byte == b' ').nth(5)
}

fn behind_format(text: &[u8]) -> Option<&[u8]> {
    if let [b'1'..=b'4' | b'R', b' ', rest @ ..] = text { Some(rest) } else { None }
}

fn is_sound(Side { members, pool, cluster, .. }: &Side) -> bool {
    members.iter().all(|member| member.name != CLUSTER && member.slots.iter().chain(&member.goal).all(|range| *range.end() < SLOT_COUNT))
        && pool.as_ref().is_none_or(|(pool, _)| pool.servers.len() <= members.len())
        && cluster.is_some() == members.is_empty()
        && cluster.as_ref().is_none_or(|cluster| !cluster.seeds.is_empty() && cluster.databases > 0)
}

/// A unix socket is stored as `/path:1`. Earlier versions read only `host:port`, and their files may reach the same server by TCP.
pub(super) fn write_address<S: Serializer>(address: &NodeAddr, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&address.path().map_or_else(|| address.to_string(), |path| format!("{path}:1")))
}

pub(super) fn read_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeAddr, D::Error> {
    NodeAddr::deserialize(deserializer).map(|address| NodeAddr::socket(address.host()).unwrap_or(address))
}
