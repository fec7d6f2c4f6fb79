//! Who gets room, who waits for it, and who is disconnected.

use std::task::Waker;

use super::*;
use crate::clients::state::{ClientState, Peer, PeerAddr};

const MIB: usize = 1024 * 1024;

fn claim(budget: &Arc<Budget>, id: u64) -> (Claim, ClientState) {
    let addr = PeerAddr::Ip((std::net::Ipv4Addr::LOCALHOST, 1).into());
    let client = ClientState::new(id, Peer { addr, laddr: addr, fd: 0 }, true, Instant::now(), 0);
    (Claim::new(Arc::clone(budget), Arc::clone(client.shared())), client)
}

fn grows(claim: &Claim, bytes: usize) -> bool {
    claim.poll_grow(bytes, &Context::from_waker(Waker::noop())).is_ready()
}

fn is_killed(client: &ClientState) -> bool {
    client.is_killed()
}

#[test]
fn little_is_not_counted_and_much_waits_for_room() {
    let budget = Arc::new(Budget::new(10 * MIB, usize::MAX));
    let [a, b, c] = [1, 2, 3].map(|id| claim(&budget, id).0);
    assert!(grows(&a, 6 * MIB) && grows(&b, 6 * MIB), "one goes beyond");
    assert!(!grows(&c, MIB) && grows(&c, FREE_BYTES));
    a.set(0);
    assert!(grows(&c, MIB) && budget.lock().waiting.is_empty());
    drop((b, c));
    let state = budget.lock();
    assert_eq!((state.used, state.beyond), (0, None));
}

#[test]
fn of_several_that_hold_a_part_one_goes_on_and_the_next_one_after_it() {
    let budget = Arc::new(Budget::new(10 * MIB, usize::MAX));
    let [a, b, c] = [1, 2, 3].map(|id| claim(&budget, id).0);
    assert!(grows(&a, 3 * MIB) && grows(&b, 3 * MIB) && grows(&c, 3 * MIB));
    assert!(grows(&b, 100 * MIB) && !grows(&a, 5 * MIB) && !grows(&c, 5 * MIB));
    assert!(grows(&b, 101 * MIB), "it can always go on");
    b.set(0);
    assert!(grows(&c, 100 * MIB) && !grows(&a, 5 * MIB));
    drop(c);
    assert!(grows(&a, 5 * MIB));
}

#[test]
fn a_reply_counts_from_its_beginning_and_is_counted_once() {
    let budget = Arc::new(Budget::new(10 * MIB, 20 * MIB));
    let [a, b, c] = [1, 2, 3].map(|id| claim(&budget, id).0);
    let used = || budget.lock().used;
    assert!(a.take(8 * MIB) && b.take(8 * MIB), "one goes beyond");
    assert!(!c.take(MIB) && c.take_anyway(MIB) && !c.take_anyway(14 * MIB), "what cannot be repeated has its own limit");
    assert_eq!(used(), 17 * MIB);
    a.has_arrived(8 * MIB);
    assert!(grows(&a, 8 * MIB), "the client keeps it");
    assert_eq!(used(), 17 * MIB);
    a.set(0);
    b.give_back(8 * MIB);
    c.give_back(MIB);
    assert_eq!(used(), 0);
}

#[test]
fn a_repeated_read_uses_the_room_that_was_kept_for_it() {
    let budget = Arc::new(Budget::new(10 * MIB, 20 * MIB));
    let (claim, _) = claim(&budget, 1);
    assert!(claim.poll_expect(MIB, 8 * MIB, &Context::from_waker(Waker::noop())).is_ready());
    assert!(claim.take(6 * MIB) && claim.take(2 * MIB));
    assert_eq!((budget.lock().used, claim.bytes()), (9 * MIB, MIB));
    assert!(claim.take(MIB));
    assert_eq!(budget.lock().used, 10 * MIB);
}

#[test]
fn what_is_kept_shrinks_the_room_beyond_the_budget_and_never_the_budget() {
    let budget = Arc::new(Budget::new(10 * MIB, 20 * MIB));
    let ([a, b], [c, d]) = ([(); 2].map(|()| Kept::new(&budget)), [1, 2].map(|id| claim(&budget, id).0));
    assert!(a.try_set(15 * MIB) && !b.try_set(MIB) && b.try_set(FREE_BYTES));
    assert!(grows(&c, 10 * MIB) && grows(&d, 5 * MIB) && !d.may_ever_hold(6 * MIB));
    drop(a);
    assert!(grows(&d, 20 * MIB));
    assert_eq!(budget.kept(), 0);
}

#[test]
fn who_does_nothing_is_sent_away_when_others_need_what_it_holds() {
    let budget = Arc::new(Budget::new(10 * MIB, usize::MAX));
    let [(a, idle), (b, busy), (c, waiting)] = [1, 2, 3].map(|id| claim(&budget, id));
    let (start, late) = (Instant::now(), Instant::now() + PATIENCE);
    assert!(grows(&a, 4 * MIB) && grows(&c, 2 * MIB) && grows(&b, 3 * MIB));
    a.rests(start, 0, false);
    b.works();
    budget.check_timeouts(late);
    assert!(!is_killed(&idle), "nobody needs it");
    b.set(20 * MIB);
    assert!(grows(&b, 21 * MIB) && !grows(&c, 8 * MIB));
    c.rests(start, 0, false);
    budget.check_timeouts(start);
    assert!(!is_killed(&idle), "it may yet do something");
    budget.check_timeouts(late);
    assert_eq!([&idle, &busy, &waiting].map(is_killed), [true, false, false]);
}

#[test]
fn a_message_counts_once_and_all_who_leave_it_unread_are_sent_away_together() {
    let budget = Arc::new(Budget::new(10 * MIB, usize::MAX));
    let clients = [1, 2, 3, 4].map(|id| claim(&budget, id));
    let message = SharedBytes::new(&budget, &vec![0; 11 * MIB]);
    let start = Instant::now();
    for ((claim, _), pinned) in clients.iter().zip([11 * MIB, 11 * MIB, 10 * MIB, MIB]) {
        assert!(claim.take_unasked(0, pinned));
        claim.rests(start, 0, true);
    }
    assert_eq!(budget.lock().used, 11 * MIB);
    budget.check_timeouts(start + HASTE);
    assert_eq!(clients.each_ref().map(|(_, client)| is_killed(client)), [true, true, true, false]);
    drop((message, clients));
    let state = budget.lock();
    assert_eq!((state.used, state.pinned, state.holders.len()), (0, 0, 0));
}
