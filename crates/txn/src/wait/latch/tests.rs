//! The order of a latch's queue, and that a cancelled waiter leaves nothing behind.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::task::noop_waker;

use super::*;

type Turn<'a> = Pin<Box<dyn Future<Output = LatchGuard> + 'a>>;

fn wanted(exclusive: &[u64], shared: &[u64]) -> LatchRequest {
    let want = |exclusive| move |number: &u64| Want { number: *number, exclusive };
    LatchRequest::of(exclusive.iter().map(want(true)).chain(shared.iter().map(want(false))).collect())
}

fn poll(future: &mut Turn<'_>) -> Poll<LatchGuard> {
    future.as_mut().poll(&mut Context::from_waker(&noop_waker()))
}

fn must_wait(future: &mut Turn<'_>) {
    assert!(poll(future).is_pending());
}

#[track_caller]
#[expect(clippy::panic, reason = "tests")]
fn must_hold(future: &mut Turn<'_>) -> LatchGuard {
    match poll(future) {
        Poll::Ready(latched) => latched,
        Poll::Pending => panic!("still waits"),
    }
}

fn must_be_empty(latches: &Latches) {
    assert!(latches.stripes.iter().all(|stripe| stripe.lock().unwrap_or_else(PoisonError::into_inner).is_empty()));
}

fn take<'a>(latches: &'a Arc<Latches>, wanted: &'a LatchRequest) -> Turn<'a> {
    Box::pin(latches.take(wanted))
}

#[test]
fn who_waits_is_let_in_in_the_order_of_coming() {
    let latches = Arc::new(Latches::default());
    let both = wanted(&[1, 2], &[]);
    let first = latches.try_take(&both);
    let mut turns: Vec<_> = (0..5).map(|_| take(&latches, &both)).collect();
    turns.iter_mut().for_each(must_wait);
    drop(first);
    for at in 0..turns.len() {
        // Poll the last waiter first.
        turns[at + 1..].iter_mut().rev().for_each(must_wait);
        let latched = must_hold(&mut turns[at]);
        turns[at + 1..].iter_mut().rev().for_each(must_wait);
        drop(latched);
    }
    must_be_empty(&latches);
}

#[test]
fn readers_share_and_do_not_pass_a_writer() {
    let latches = Arc::new(Latches::default());
    let (write, read) = (wanted(&[1], &[]), wanted(&[], &[1]));
    let reader = latches.try_take(&read);
    let other = latches.try_take(&read);
    assert!(reader.is_ok() && other.is_ok() && latches.try_take(&write).is_err());
    let mut writer = take(&latches, &write);
    must_wait(&mut writer);
    assert!(latches.try_take(&read).is_err(), "a reader has passed the writer");
    let mut late = [take(&latches, &read), take(&latches, &read)];
    late.iter_mut().for_each(must_wait);
    drop((reader, other));
    let written = must_hold(&mut writer);
    late.iter_mut().for_each(must_wait);
    drop(written);
    let [mut one, mut two] = late;
    drop((must_hold(&mut one), must_hold(&mut two)));
    must_be_empty(&latches);
}

#[test]
fn who_goes_away_leaves_the_line() {
    let latches = Arc::new(Latches::default());
    let (write, read) = (wanted(&[1], &[]), wanted(&[], &[1]));
    let reader = latches.try_take(&read);
    let mut writer = take(&latches, &write);
    must_wait(&mut writer);
    let mut late = take(&latches, &read);
    must_wait(&mut late);
    drop(writer);
    drop((must_hold(&mut late), reader));
    must_be_empty(&latches);
}

#[test]
fn who_goes_away_at_the_moment_of_being_let_in_lets_the_next_in() {
    let latches = Arc::new(Latches::default());
    let write = wanted(&[1], &[]);
    let first = latches.try_take(&write);
    let (mut second, mut third) = (take(&latches, &write), take(&latches, &write));
    must_wait(&mut second);
    must_wait(&mut third);
    drop(first);
    drop(second);
    drop(must_hold(&mut third));
    must_be_empty(&latches);
}

#[test]
fn who_goes_ahead_waits_for_nobody_but_the_holder() {
    let latches = Arc::new(Latches::default());
    let write = wanted(&[1], &[]);
    let first = latches.try_take(&write);
    let (mut second, mut ahead): (Turn<'_>, Turn<'_>) = (take(&latches, &write), Box::pin(latches.take_ahead(&write)));
    must_wait(&mut second);
    must_wait(&mut ahead);
    drop(first);
    must_wait(&mut second);
    drop(must_hold(&mut ahead));
    drop(must_hold(&mut second));
    must_be_empty(&latches);
}

#[test]
fn who_gets_only_some_at_once_holds_none() {
    let latches = Arc::new(Latches::default());
    let second = latches.try_take(&wanted(&[2], &[]));
    assert_eq!(latches.try_take(&wanted(&[1, 2], &[])).err(), Some(Want { number: 2, exclusive: true }));
    assert!(latches.try_take(&wanted(&[1], &[])).is_ok());
    drop(second);
    must_be_empty(&latches);
}

#[test]
fn what_is_added_is_added_whole_or_not_at_all() {
    let latches = Arc::new(Latches::default());
    let other = latches.try_take(&wanted(&[3], &[]));
    let mut latched = latches.try_take(&wanted(&[1], &[5])).ok();
    let mut add = |wanted: &LatchRequest| latched.as_mut().map(|latched| latched.try_add(wanted).is_ok());
    assert_eq!(add(&wanted(&[1, 2], &[5])), Some(true), "what it holds it need not take");
    assert_eq!(add(&wanted(&[3, 0], &[])), Some(false), "somebody else holds one of them");
    assert_eq!(add(&wanted(&[5], &[])), Some(false), "it holds it for reading");
    assert!(latches.try_take(&wanted(&[0], &[])).is_ok());
    drop((latched, other));
    must_be_empty(&latches);
}

#[test]
fn a_key_that_is_read_and_written_is_wanted_once() {
    assert_eq!(wanted(&[7, 3], &[3, 9]), wanted(&[3, 7], &[9]));
}

#[test]
fn a_large_transaction_leaves_no_large_tables() {
    let latches = Arc::new(Latches::default());
    let room = || latches.stripes.iter().map(|stripe| stripe.lock().unwrap_or_else(PoisonError::into_inner).capacity()).sum::<usize>();
    let latched = latches.try_take(&wanted(&Vec::from_iter(0..50_000), &[]));
    assert!(latched.is_ok() && room() >= 50_000);
    drop(latched);
    assert!(room() <= SHELVES * IDLE_LATCHES_MAX, "room for {}", room());
}

#[tokio::test]
async fn a_convoy_takes_all_followers_along_and_keeps_the_latch_until_the_last_has_left() {
    let latches = Arc::new(Latches::default());
    let (write, read, both) = (wanted(&[1], &[]), wanted(&[], &[1]), wanted(&[1, 2], &[]));
    let follow = |wanted, follows| -> Turn<'_> {
        let taken = latches.take_or_follow(wanted, Instant::now() + std::time::Duration::from_secs(60), true);
        Box::pin(async move {
            let Ok((latched, grant)) = taken.await else { unreachable!("the deadline is far") };
            assert_eq!(matches!(grant, Grant::Convoy(_)), follows);
            latched
        })
    };
    let (leader, other) = (must_hold(&mut follow(&write, false)), latches.try_take(&wanted(&[2], &[])));
    let mut transaction = take(&latches, &write);
    let mut followers = Vec::from_iter([&write, &read, &both, &write, &write].map(|wanted| follow(wanted, true)));
    [&mut transaction].into_iter().chain(&mut followers).for_each(must_wait);
    drop(followers.pop());
    leader.lead(None);
    drop(followers.pop());
    let mut late = follow(&write, false);
    for owned in Vec::from_iter(followers.iter_mut().map(must_hold)) {
        [&mut transaction, &mut late].into_iter().for_each(must_wait);
        drop(owned);
    }
    drop(must_hold(&mut transaction));
    drop((must_hold(&mut late), other));
    must_be_empty(&latches);
}

#[test]
fn a_holder_that_ends_hands_its_latch_on_before_a_waiter_has_it() {
    let latches = Arc::new(Latches::default());
    let one = wanted(&[1], &[]);
    let held = latches.try_take(&one);
    let mut waiter = take(&latches, &one);
    must_wait(&mut waiter);
    let (end, ended) = oneshot::channel::<()>();
    let holder = pin!(ended.map(|_| drop(held)));
    let mut keeping = pin!(latches.take_after(&one, holder));
    assert!(keeping.as_mut().now_or_never().is_none());
    drop(end);
    let kept = keeping.now_or_never().flatten();
    assert!(kept.is_some());
    must_wait(&mut waiter);
    drop(kept);
    drop(must_hold(&mut waiter));
    must_be_empty(&latches);
}

#[test]
fn a_holder_that_goes_on_after_its_release_can_take_the_latch_again() {
    let latches = Arc::new(Latches::default());
    let one = wanted(&[1], &[]);
    let held = latches.try_take(&one);
    let (release, released) = oneshot::channel::<()>();
    let holder = pin!(async {
        _ = released.await;
        drop(held);
        drop(latches.take(&one).await);
    });
    let mut keeping = pin!(latches.take_after(&one, holder));
    assert!(keeping.as_mut().now_or_never().is_none());
    drop(release);
    // The first poll releases the latch, and the second one gives it back to the holder.
    let kept = keeping.as_mut().now_or_never().or_else(|| keeping.now_or_never());
    assert!(matches!(kept, Some(None)));
    must_be_empty(&latches);
}
