//! `# Commandstats`, made from those of all shards, and `# Errorstats`.
//!
//! **Calls.** Each shard counts the commands that it runs, including those that scripts call, and their time. weft adds these up, with
//! corrections:
//!
//! - weft itself counts the commands that never reach a shard unchanged (MULTI, BLPOP, PING), or that reach several (FLUSHALL).
//! - It subtracts the commands that it tries for others, such as RPOP for a BRPOP. SETs that it joined to an MSET count as SETs again.
//! - A shard also counts the commands that weft sends for its own purposes. So a few commands, above all EXISTS, show more calls than
//!   clients made.
//! - What another weft process has tried or joined is shown as the shard counted it.
//!
//! **Errors** are those that this process has answered. The shards also count those of runs that weft repeats, which no client gets.
//!
//! **Misses** on keys tell how good a cache is. With strict isolation, weft checks for locks with EXISTS before clients' commands, and
//! normally finds none. So it subtracts as many misses as there were calls of EXISTS. One call may check several locks, as for a key with
//! a hash tag. Each process counts these further locks for its reads, and subtracts them too. Those of other processes,
//! of writes and of scripts remain in the sum.

use std::collections::BTreeMap;

use weft_metrics::Joined;
use weft_redis::resp::Info;

/// The statistics of all shards' primaries, added up.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Statistics {
    commands: BTreeMap<String, Command>,
    errors: BTreeMap<String, u64>,
    lookups: BTreeMap<&'static str, u64>,
}

/// The statistics of one command.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Command {
    calls: u64,
    usec: u64,
    rejected: u64,
    failed: u64,
}

impl Statistics {
    /// Adds up the replies of shards to INFO with these sections. Lines of another form are left out.
    pub(crate) fn of_shards<S: AsRef<str>>(sections: &[S]) -> Self {
        let mut sum = Self::default();
        for (name, fields) in sections.iter().flat_map(|section| Info::new(section.as_ref()).fields()) {
            let field = |wanted: &str| {
                let values = fields.split(',').filter_map(|field| field.split_once('='));
                values.into_iter().find_map(|(name, value)| (name == wanted).then(|| value.parse().ok()).flatten()).unwrap_or(0)
            };
            if let Some(command) = name.strip_prefix("cmdstat_") {
                let command = sum.commands.entry(command.to_owned()).or_default();
                add(&mut command.calls, field("calls"));
                add(&mut command.usec, field("usec"));
                add(&mut command.rejected, field("rejected_calls"));
                add(&mut command.failed, field("failed_calls"));
            } else if let Some(name) = LOOKUPS.iter().find(|lookups| **lookups == name) {
                add(sum.lookups.entry(name).or_default(), fields.parse::<u64>().unwrap_or(0));
            }
        }
        sum
    }

    /// Subtracts the misses of weft's own lock checks. `without_extra` subtracts those beyond one for each check. Call it
    /// before the calls of EXISTS are corrected.
    #[must_use]
    pub(crate) fn without_looks(mut self, without_extra: impl FnOnce(u64) -> u64) -> Self {
        let looks = self.commands.get("exists").map_or(0, |exists| exists.calls);
        if let Some(misses) = self.lookups.get_mut(MISSES) {
            *misses = without_extra(misses.saturating_sub(looks));
        }
        self
    }

    /// For the commands that `counted` names, replaces the shards' counts by weft's own `calls`.
    #[must_use]
    pub(crate) fn with_own(mut self, calls: &BTreeMap<&'static str, u64>, counted: impl Fn(&str) -> bool) -> Self {
        self.commands.retain(|name, _| !counted(name) || calls.contains_key(&name[..]));
        for (name, calls) in calls {
            self.commands.entry((*name).to_owned()).or_default().calls = *calls;
        }
        self
    }

    /// Splits the MSETs that weft sent into the SETs and MSETs that clients sent. Their time is divided in proportion.
    #[must_use]
    pub(crate) fn with_sets(mut self, joined: Joined) -> Self {
        let mset = self.commands.entry("mset".to_owned()).or_default();
        let part = |usec: u64, of: u64, all: u64| (u128::from(usec) * u128::from(of) / u128::from(all.max(of).max(1))) as u64;
        let usec = part(part(mset.usec, joined.given, mset.calls), joined.sets, joined.sets + joined.msets);
        mset.calls = mset.calls.saturating_sub(joined.given).saturating_add(joined.msets);
        mset.usec -= usec;
        let set = self.commands.entry("set".to_owned()).or_default();
        add(&mut set.calls, joined.sets);
        add(&mut set.usec, usec);
        self
    }

    /// Subtracts the calls that weft has made itself, to run other commands.
    #[must_use]
    pub(crate) fn without(mut self, tries: &BTreeMap<&'static str, u64>) -> Self {
        for (name, tries) in tries {
            if let Some(command) = self.commands.get_mut(*name) {
                command.calls = command.calls.saturating_sub(*tries);
            }
        }
        self.commands.retain(|_, command| [command.calls, command.rejected, command.failed] != [0; 3]);
        self
    }

    /// Adds the `errors` that weft has answered, by their codes.
    #[must_use]
    pub(crate) fn with_errors(self, errors: BTreeMap<String, u64>) -> Self {
        Self { errors, ..self }
    }

    /// How many errors there were.
    pub(crate) fn errors(&self) -> u64 {
        self.errors.values().copied().fold(0, u64::saturating_add)
    }

    /// The fields of `# Stats` about keys, in Redis's order.
    pub(super) fn lookups(&self) -> impl Iterator<Item = (&'static str, u64)> {
        LOOKUPS.iter().filter_map(|name| Some((*name, *self.lookups.get(name)?)))
    }

    /// The fields of `# Commandstats` and their values.
    pub(crate) fn command_fields(&self) -> impl Iterator<Item = (String, String)> {
        self.commands.iter().map(|(name, Command { calls, usec, rejected, failed })| {
            let each = *usec as f64 / (*calls).max(1) as f64;
            let value = format!("calls={calls},usec={usec},usec_per_call={each:.2},rejected_calls={rejected},failed_calls={failed}");
            (format!("cmdstat_{name}"), value)
        })
    }

    /// The fields of `# Errorstats` and their values.
    pub(crate) fn error_fields(&self) -> impl Iterator<Item = (String, String)> {
        self.errors.iter().map(|(code, count)| (format!("errorstat_{code}"), format!("count={count}")))
    }
}

const MISSES: &str = "keyspace_misses";

/// The fields of a shard's `# Stats` that are about keys and still make sense when they are added up.
const LOOKUPS: [&str; 6] = ["expired_keys", "expired_subkeys", "expired_fields", "evicted_keys", "keyspace_hits", MISSES];

/// Adds a figure of a shard, which may be any number.
pub(super) fn add(sum: &mut u64, figure: u64) {
    *sum = sum.saturating_add(figure);
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "# Commandstats\r\ncmdstat_set:calls=2,usec=9,usec_per_call=4.50,rejected_calls=1,failed_calls=0\r\n\
                       cmdstat_multi:calls=7,usec=1,usec_per_call=0.14,rejected_calls=0,failed_calls=0\r\n\
                       # Errorstats\r\nerrorstat_ERR:count=3\r\n";
    const OTHER: &str = "cmdstat_set:calls=1,usec=3,usec_per_call=3.00,rejected_calls=0,failed_calls=1\r\nerrorstat_ERR:count=1\r\nerrorstat_MINE:count=1\r\nnonsense\r\n";

    #[test]
    fn shards_are_added_up_and_what_weft_counts_replaces_their_count() {
        let sum = Statistics::of_shards(&[ONE, OTHER]).with_own(&BTreeMap::from([("blpop", 4)]), |name| name == "multi");
        let sum = sum.without(&BTreeMap::from([("set", 1), ("rpop", 9)]));
        let sum = sum.with_errors([("ERR".to_owned(), 3), ("LOCKWAIT".to_owned(), 2), ("MINE".to_owned(), 1)].into());
        let fields: Vec<String> = sum.command_fields().chain(sum.error_fields()).map(|(name, value)| format!("{name}:{value}")).collect();
        assert_eq!(
            fields,
            [
                "cmdstat_blpop:calls=4,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0",
                "cmdstat_set:calls=2,usec=12,usec_per_call=6.00,rejected_calls=1,failed_calls=1",
                "errorstat_ERR:count=3",
                "errorstat_LOCKWAIT:count=2",
                "errorstat_MINE:count=1"
            ]
        );
        assert_eq!(sum.errors(), 6);
    }

    #[test]
    fn what_passes_between_weft_and_the_shards_is_left_out() {
        let one = "errorstat_WEFTREFUSED:count=2\r\nerrorstat_MOVED:count=1\r\nkeyspace_hits:5\r\nkeyspace_misses:7\r\nexpired_keys:1\r\n";
        let sum = Statistics::of_shards(&[one, "keyspace_hits:1\r\nkeyspace_misses:1\r\ncmdstat_exists:calls=6,usec=1\r\n"]);
        assert_eq!(sum.errors(), 0);
        let lookups = |sum: &Statistics| sum.lookups().collect::<Vec<_>>();
        assert_eq!(lookups(&sum), [("expired_keys", 1), ("keyspace_hits", 6), ("keyspace_misses", 8)]);
        assert_eq!(lookups(&sum.without_looks(|misses| misses))[2], ("keyspace_misses", 2));
    }

    #[test]
    fn msets_of_wefts_own_are_the_sets_that_clients_made() {
        let told = |text: &str, sets, msets, given| {
            let sum = Statistics::of_shards(&[text]).with_sets(Joined { sets, msets, given }).without(&BTreeMap::new());
            let fields = |Command { calls, usec, .. }: Command| (calls, usec);
            sum.commands.into_iter().map(|(name, command)| (name, fields(command))).collect::<Vec<_>>()
        };
        let both = "cmdstat_mset:calls=4,usec=40\r\ncmdstat_set:calls=1,usec=2";
        assert_eq!(told(both, 30, 0, 3), [("mset".to_owned(), (1, 10)), ("set".to_owned(), (31, 32))]);
        assert_eq!(told(both, 40, 0, 4), [("set".to_owned(), (41, 42))]);
        assert_eq!(told(both, 30, 10, 3), [("mset".to_owned(), (11, 18)), ("set".to_owned(), (31, 24))]);
        // The shard has forgotten more than weft.
        assert_eq!(told("", 30, 0, 3), [("set".to_owned(), (30, 0))]);
        assert_eq!(told("", 0, 0, 0), []);
    }
}
