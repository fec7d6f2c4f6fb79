//! Decides how a request is tried again after it has met a lock, a redirect or a lack of memory, and has applied nothing (pure).

/// How the scheduler tries a request again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// In a unit of at most so many requests, and without locks that only keep their order.
    Together(usize),
    /// With nothing else of its client in flight. It may then wait for locks and for memory, and any error is its own.
    Exclusive,
}

/// The steps in which direct requests are tried again.
///
/// The first request runs exclusively, because it may have to wait for a lock. Those behind it have often failed only for its sake, so they
/// go together. The steps grow while they get through, which keeps a pipeline with many locked keys from sending much in vain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RetrySteps {
    /// The number of the request with which the last step began.
    last_head: Option<u64>,
    last_size: usize,
}

impl RetrySteps {
    /// The next step. `head` is the number of the first unanswered request.
    pub fn next(&mut self, head: u64) -> Retry {
        let has_advanced = self.last_head.is_some_and(|last| last < head);
        self.last_head = Some(head);
        if !has_advanced {
            self.last_size = 1;
            return Retry::Exclusive;
        }
        self.last_size = (GROWTH * self.last_size).min(SIZE_MAX);
        Retry::Together(self.last_size)
    }
}

const GROWTH: usize = 4;

/// A step is atomic at its shard, so a larger one would keep other clients waiting.
const SIZE_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::Retry::{Exclusive, Together};
    use super::*;

    #[test]
    fn steps_grow_until_one_answers_nothing() {
        let mut steps = RetrySteps::default();
        let chosen = [0, 1, 5, 21, 85, 341, 341, 342].map(|head| steps.next(head));
        assert_eq!(chosen, [Exclusive, Together(4), Together(16), Together(64), Together(256), Together(256), Exclusive, Together(4)]);
    }
}
