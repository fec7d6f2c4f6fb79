//! Each decision of the waiter, for each stake.

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);
const LEASE: Duration = Duration::from_secs(2);
const IN_ORDER: Stake = Stake::LocksInOrder { age: Duration::ZERO };
const OUT_OF_ORDER: Stake = Stake::LocksOutOfOrder { tid: tid(100), setbacks: 0 };

const fn tid(start_ms: u64) -> TxnId {
    TxnId { proxy: 1, incarnation: 1, sequence: 1, start_ms }
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn writer(number: u64) -> Locked {
    Locked { owner: tid(number), lease_left_ms: 1, is_shared: false }
}

fn reader(number: u64) -> Locked {
    Locked { is_shared: true, ..writer(number) }
}

fn waiter(stake: Stake) -> Waiter {
    Waiter::new(stake, Poll::Retry, TIMEOUT, LEASE)
}

fn refuse<const N: usize>(waiter: &mut Waiter, locks: [Locked; N]) -> [Action; N] {
    locks.map(|locked| waiter.on(Event::Refused(Some(locked)), ms(7)))
}

#[test]
fn a_request_backs_off_only_while_the_owner_stays() {
    for stake in [Stake::Nothing, Stake::Latches, IN_ORDER, Stake::Borrowed] {
        let mut waiter = waiter(stake);
        for owner in 1..4 {
            assert_eq!(refuse(&mut waiter, [writer(owner); 8]), [Action::Retry; 8], "{stake:?}");
            assert_eq!(refuse(&mut waiter, [writer(owner); 5]), [1, 2, 4, 8, 8].map(ms).map(Action::Sleep), "{stake:?}");
        }
    }
}

#[test]
fn every_fourth_refusal_without_an_owner_asks_for_it() {
    let mut waiter = waiter(Stake::Latches);
    let actions = [(); 12].map(|()| waiter.on(Event::Refused(None), ms(0)));
    assert_eq!(actions[..4], [Action::Retry, Action::Retry, Action::Retry, Action::Probe]);
    assert_eq!(actions[10..], [Action::Sleep(ms(1)), Action::Probe]);
}

#[test]
fn an_expensive_request_goes_again_only_when_the_key_is_free() {
    let mut waiter = Waiter::new(Stake::Nothing, Poll::Probe, TIMEOUT, LEASE);
    for event in [Event::Refused(Some(writer(1))), Event::Probed(Some(writer(2))), Event::Done] {
        assert_eq!(waiter.on(event, ms(0)), Action::Probe);
    }
    assert_eq!(waiter.on(Event::Probed(None), ms(0)), Action::Retry);
}

#[test]
fn locks_shorten_the_patience() {
    for (stake, patience, reason) in [
        (Stake::Nothing, TIMEOUT, GiveUp::TimedOut),
        (Stake::Latches, TIMEOUT, GiveUp::TimedOut),
        (Stake::Borrowed, TIMEOUT, GiveUp::TimedOut),
        (Stake::LocksInOrder { age: ms(300) }, ms(700), GiveUp::Release),
        (OUT_OF_ORDER, LEASE, GiveUp::Release),
    ] {
        let refused = Event::Refused(Some(writer(1)));
        assert!(!matches!(waiter(stake).on(refused, patience - ms(1)), Action::GiveUp(_)), "{stake:?}");
        assert_eq!(waiter(stake).on(refused, patience), Action::GiveUp(reason), "{stake:?}");
    }
}

#[test]
fn a_request_releases_its_own_stake_before_a_slow_resolution() {
    let stuck = Action::GiveUp(GiveUp::Stuck(tid(1)));
    let awaits = Action::AwaitResolution(tid(1));
    for (stake, action) in
        [(Stake::Nothing, awaits), (Stake::Borrowed, awaits), (Stake::Latches, stuck), (IN_ORDER, stuck), (OUT_OF_ORDER, stuck)]
    {
        let mut waiter = waiter(stake);
        assert_eq!(refuse(&mut waiter, [Locked { lease_left_ms: 0, ..writer(1) }]), [Action::Resolve(tid(1))]);
        assert_eq!(waiter.on(Event::Unresolved(tid(1)), ms(100)), action, "{stake:?}");
    }
}

#[test]
fn only_a_writer_in_order_stops_readers_and_only_if_they_keep_coming() {
    let closes = |stake, locks: [Locked; 3]| {
        refuse(&mut waiter(stake), locks).contains(&Action::CloseTurnstile { rivals: Rivals::Readers, since: ms(7) })
    };
    for stake in [Stake::Nothing, Stake::Latches, IN_ORDER] {
        assert!(closes(stake, [1, 2, 3].map(reader)));
        assert!(!closes(stake, [1, 2, 2].map(reader)));
        assert!(!closes(stake, [1, 2, 3].map(writer)));
    }
    for stake in [OUT_OF_ORDER, Stake::Borrowed] {
        assert!(!closes(stake, [1, 2, 3].map(reader)));
    }
}

#[test]
fn a_request_stops_writers_after_four_have_overtaken_it() {
    let actions = refuse(&mut waiter(IN_ORDER), [1, 2, 3, 4, 4, 5].map(writer));
    assert_eq!(actions[..5], [Action::Retry; 5]);
    assert_eq!(actions[5], Action::CloseTurnstile { rivals: Rivals::Writers, since: ms(7) });
}

#[test]
fn in_a_deadlock_the_younger_hold_gives_way_until_it_has_had_setbacks() {
    for (owner, setbacks, polls) in [(99, 0, 3), (101, 0, 6), (99, 2, 12)] {
        let mut waiter = waiter(Stake::LocksOutOfOrder { tid: tid(100), setbacks });
        let actions = refuse(&mut waiter, [writer(owner); 20]);
        assert_eq!(actions.iter().position(|action| *action == Action::GiveUp(GiveUp::Release)), Some(polls));
    }
}
