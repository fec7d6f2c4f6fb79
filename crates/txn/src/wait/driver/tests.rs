//! Whole waits for a simulated key, on paused time.

use std::cell::Cell;

use futures::future::join_all;
use tokio::time::sleep;

use super::*;

const TIMEOUT_MS: u64 = 5_000;
const LEASE_MS: u64 = 2_000;
const NEVER_MS: u64 = 1_000_000;
const IN_ORDER: Stake = Stake::LocksInOrder { age: Duration::ZERO };

/// A key whose shard is a round trip of one millisecond away.
struct Key {
    /// Its lock at each millisecond, until that is resolved.
    schedule: fn(u64) -> Option<Locked>,
    probe_ms: u64,
    resolution_ms: u64,
    start: Instant,
    is_resolved: Cell<bool>,
    resolutions: Cell<u32>,
    polls: Cell<u32>,
    latches: Arc<Latches>,
}

impl Key {
    fn new(schedule: fn(u64) -> Option<Locked>) -> Self {
        Self {
            schedule,
            probe_ms: 1,
            resolution_ms: 3,
            start: Instant::now(),
            is_resolved: Cell::new(false),
            resolutions: Cell::new(0),
            polls: Cell::new(0),
            latches: Arc::default(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    async fn lock_after(&self, delay_ms: u64) -> Option<Locked> {
        sleep(Duration::from_millis(delay_ms)).await;
        if self.is_resolved.get() { None } else { (self.schedule)(self.now_ms()) }
    }

    /// Sends a request until it finds the key free.
    async fn request(&self, stake: Stake, poll: Poll) -> Result<(), GiveUp> {
        let mut wait = Wait::new(stake, poll, self.start + Duration::from_millis(TIMEOUT_MS), Duration::from_millis(LEASE_MS));
        while let Some(locked) = self.lock_after(1).await {
            wait.until_retry(self, Some(locked)).await?;
        }
        Ok(())
    }

    #[track_caller]
    fn must_be_at(&self, earliest_ms: u64, slack_ms: u64) {
        assert!((earliest_ms..=earliest_ms + slack_ms).contains(&self.now_ms()), "{} ms", self.now_ms());
    }
}

impl LockedKeys for Key {
    async fn probe(&self) -> Option<Locked> {
        self.lock_after(self.probe_ms).await
    }

    async fn resolve(&self, _: TxnId) {
        self.resolutions.update(|count| count + 1);
        sleep(Duration::from_millis(self.resolution_ms)).await;
        self.is_resolved.set(true);
    }

    fn close_turnstile(&self, rivals: Rivals, _: Stake, _: Instant) -> Option<Turnstile> {
        assert_eq!(rivals, Rivals::Writers, "the key has no readers");
        None
    }

    fn count_poll(&self) {
        self.polls.update(|count| count + 1);
    }

    fn latches(&self) -> &Arc<Latches> {
        &self.latches
    }
}

fn lock(sequence: u64, lease_left_ms: i64) -> Locked {
    Locked { owner: TxnId { proxy: 1, incarnation: 1, sequence, start_ms: 1 }, lease_left_ms, is_shared: false }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_request_finds_the_only_gap_between_busy_owners() {
    for stake in [Stake::Nothing, Stake::Latches, IN_ORDER, Stake::Borrowed] {
        let key = Key::new(|now| (now != 500).then(|| lock(now / 5, 1)));
        assert_eq!(key.request(stake, Poll::Retry).await, Ok(()), "{stake:?}");
        key.must_be_at(500, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_owner_is_polled_seldom_and_followed_soon() {
    for poll in [Poll::Retry, Poll::Probe] {
        let key = Key::new(|now| (now < 1_000).then(|| lock(1, 1)));
        assert_eq!(key.request(Stake::Latches, poll).await, Ok(()));
        key.must_be_at(1_000, 10);
        assert!(key.polls.get() <= 210, "{} polls", key.polls.get());
        assert_eq!(key.resolutions.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_in_time_even_if_a_probe_is_never_answered() {
    for (stake, reason, end_ms) in [(Stake::Latches, GiveUp::TimedOut, TIMEOUT_MS), (IN_ORDER, GiveUp::Release, LEASE_MS / 2)] {
        for poll in [Poll::Retry, Poll::Probe] {
            let key = Key { probe_ms: NEVER_MS, ..Key::new(|_| Some(lock(1, 1))) };
            assert_eq!(key.request(stake, poll).await, Err(reason));
            key.must_be_at(end_ms, 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_many_requests_resolves_a_dead_owner_when_its_lease_is_over() {
    let key = Key::new(|now| Some(lock(1, 700 - now as i64)));
    let results = join_all([(); 10].map(|()| key.request(Stake::Nothing, Poll::Retry))).await;
    assert_eq!(results, [Ok(()); 10]);
    assert_eq!(key.resolutions.get(), 1);
    key.must_be_at(700, 25);
}

#[tokio::test(start_paused = true)]
async fn only_a_request_without_a_stake_waits_for_a_slow_resolution() {
    let stuck = GiveUp::Stuck(lock(1, 0).owner);
    let quick_ms = RESOLUTION.duration().as_millis() as u64;
    for (stake, reason, end_ms) in [(Stake::Latches, stuck, quick_ms), (Stake::Nothing, GiveUp::TimedOut, TIMEOUT_MS)] {
        let key = Key { resolution_ms: NEVER_MS, ..Key::new(|_| Some(lock(1, 0))) };
        assert_eq!(key.request(stake, Poll::Retry).await, Err(reason));
        key.must_be_at(end_ms, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_whose_renewal_comes_right_behind_the_request_is_not_resolved() {
    let key = Key::new(|now| (now < 50).then(|| lock(1, if now <= 1 { -500 } else { 100 })));
    assert_eq!(key.request(Stake::Nothing, Poll::Retry).await, Ok(()));
    assert_eq!(key.resolutions.get(), 0);
}
