//! Chooses how long a pop may take to reach its shard and to run there.
//!
//! A short deadline keeps the element if the shard freezes and the client leaves. But a shard that stays slow would refuse every such pop.
//! So a late pop is repeated with a longer deadline. If a shard has needed that to serve a pop, the next pops there begin with it. A single
//! freeze changes nothing for them, because the repeated pop is quick.

use std::cell::RefCell;
use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;
use weft_routing::slot_map::ShardId;
use weft_settings::threshold::Threshold;
use weft_txn::single::Pop;

/// The timeouts of a pop, from the usual one to the longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PopTimeout {
    Usual,
    /// Most of the reply timeout.
    Long,
    /// As long as weft waits for any write.
    Longest,
}

impl PopTimeout {
    /// The shortest one that allows for `delay`.
    pub(super) fn for_delay(delay: Duration, reply_timeout: Duration) -> Self {
        [Self::Usual, Self::Long].into_iter().find(|timeout| delay < timeout.duration(reply_timeout)).unwrap_or(Self::Longest)
    }

    /// The next longer one.
    pub(super) fn longer(self) -> Option<Self> {
        match self {
            Self::Usual => Some(Self::Long),
            Self::Long => Some(Self::Longest),
            Self::Longest => None,
        }
    }

    /// Its length, for [`Pop::timeout`].
    pub(super) fn duration(self, reply_timeout: Duration) -> Duration {
        match self {
            Self::Usual => USUAL.duration().min(reply_timeout / 2),
            Self::Long => Pop::plain_timeout_max(reply_timeout),
            Self::Longest => Duration::MAX,
        }
    }
}

/// The shards that have lately needed more than the usual time to serve a pop of this worker: which timeout, and when last.
#[derive(Default)]
pub(super) struct SlowShards(RefCell<HashMap<ShardId, (PopTimeout, Instant)>>);

impl SlowShards {
    /// Notes that `shard` has served a pop, and has `needed` that timeout.
    pub(super) fn note(&self, shard: ShardId, needed: PopTimeout, now: Instant) {
        if needed > PopTimeout::Usual && needed >= self.first_timeout(shard, now) {
            self.0.borrow_mut().insert(shard, (needed, now));
        }
    }

    /// The timeout with which a pop at `shard` begins.
    pub(super) fn first_timeout(&self, shard: ShardId, now: Instant) -> PopTimeout {
        match self.0.borrow().get(&shard) {
            Some((needed, noted)) if now < *noted + REMEMBERED => *needed,
            _ => PopTimeout::Usual,
        }
    }
}

const USUAL: Threshold = Threshold::from_millis(1000);

/// A shard that stutters serves some pops quickly, so one quick pop does not show that the trouble is over. The time is short all the same,
/// because a long deadline protects less.
const REMEMBERED: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_shard_keeps_its_timeout_although_some_pops_are_quick() {
        let (slow, [shard, other]) = (SlowShards::default(), [0, 1].map(ShardId::new));
        let mut now = Instant::now();
        for needed in [PopTimeout::Longest, PopTimeout::Long, PopTimeout::Usual] {
            slow.note(shard, needed, now);
            now += REMEMBERED / 4;
            assert_eq!([shard, other].map(|at| slow.first_timeout(at, now)), [PopTimeout::Longest, PopTimeout::Usual]);
        }
        assert_eq!(slow.first_timeout(shard, now + REMEMBERED / 4), PopTimeout::Usual);
    }
}
