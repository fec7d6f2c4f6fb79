//! Tells whether a server's libraries have changed, without fetching them.
//!
//! A server gives no digest of a library, and any weft or client may replace one. But INFO counts the commands that can do so, and the
//! run ID and the replication ID change when the libraries come from a file or another server. So equal values mean equal libraries,
//! unless CONFIG RESETSTAT has set the counts back in between.

use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_redis::resp::{Request, Value, parse_number};
use weft_routing::route::INTERNAL_PREFIX;

/// What a server has told about its libraries at one moment.
#[derive(Clone, Debug)]
pub(super) struct Stamp {
    /// The server's IDs, and its counts of the commands that change libraries.
    version: Bytes,
    /// How many commands it has run since CONFIG RESETSTAT. `None` if it has never had one.
    commands_since_reset: Option<u64>,
    /// That moment is between these two.
    asked: Instant,
    answered: Instant,
}

impl Stamp {
    /// The request for a stamp. Its last word hides it from MONITOR.
    pub(super) fn request() -> Request {
        Request::new(&[b"EVAL_RO", SCRIPT.as_bytes(), b"0", INTERNAL_PREFIX])
    }

    /// Reads the `reply` to that request, which has just arrived. `None` if the server does not tell.
    pub(super) fn parse(reply: &Value, asked: Instant) -> Option<Self> {
        let [version, commands] = reply.items()? else { return None };
        let commands_since_reset = match commands.text() {
            Some(digits) => Some(parse_number(digits)?),
            None => None,
        };
        Some(Self { version: Bytes::copy_from_slice(version.text()?), commands_since_reset, asked, answered: Instant::now() })
    }

    /// Whether the libraries are certainly the same as at the `earlier` stamp.
    pub(super) fn follows_unchanged(&self, earlier: &Self) -> bool {
        self.version == earlier.version && !self.may_be_reset_since(earlier)
    }

    /// A server cannot have been reset in between if it counts more commands than it can have run in that time.
    fn may_be_reset_since(&self, earlier: &Self) -> bool {
        let commands_max = self.answered.duration_since(earlier.asked).as_nanos() / COMMAND_TIME_MIN.as_nanos();
        self.commands_since_reset.is_some_and(|commands| u128::from(commands) <= commands_max)
    }
}

/// No server runs twenty million commands in a second.
const COMMAND_TIME_MIN: Duration = Duration::from_nanos(50);

/// Returns the version and the commands since a reset. weft has listed the libraries before, so a server that does not show that keeps no
/// such counts. The spelling hides the call from MONITOR.
const SCRIPT: &str = "#!lua flags=no-writes\n\
    local info = redis.call('iNFO', 'server', 'stats', 'replication', 'commandstats')\n\
    local function field(name)\n\
        local _, last = string.find(info, '\\n' .. name .. ':', 1, true)\n\
        return last and string.match(info, '^[^,\\r]*', last + 1) or false\n\
    end\n\
    if not field('cmdstat_function|list') then return false end\n\
    local version = field('run_id') .. ' ' .. field('master_replid')\n\
    for _, command in ipairs({ 'function|load', 'function|delete', 'function|flush', 'function|restore', 'debug' }) do\n\
        version = version .. ' ' .. (field('cmdstat_' .. command) or '')\n\
    end\n\
    return { version, field('cmdstat_config|resetstat') and field('total_commands_processed') }";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_counts_prove_nothing_if_they_may_have_been_reset() {
        let start = Instant::now();
        let stamp = |version: &'static str, commands_since_reset, millis| {
            let time = start + Duration::from_millis(millis);
            Stamp { version: version.into(), commands_since_reset, asked: time, answered: time }
        };
        let earlier = stamp("a", Some(5), 0);
        assert!(stamp("a", None, 1000).follows_unchanged(&stamp("a", None, 0)));
        assert!(!stamp("b", None, 1000).follows_unchanged(&stamp("a", None, 0)));
        assert!(stamp("a", Some(1_000_000), 1).follows_unchanged(&earlier));
        assert!(!stamp("a", Some(1_000_000), 1000).follows_unchanged(&earlier));
    }
}
