//! Transfers whose traces show whether a copy is one instant of their order.
//!
//! Each teller counts its transfers in their own transactions, and then writes a receipt at another key. The amounts follow from the count.
//! So the balances of a copy must be exactly those of a prefix of each teller's history.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use crate::support::{Client, PATIENCE, Reply, encode, eventually};

/// How many transfers of each teller are acknowledged.
#[derive(Default)]
pub(super) struct Bank([AtomicI64; TELLERS]);

impl Bank {
    /// Runs `scene` while the tellers work through `wefts`. If they `may_fail`, they go on after errors and lost connections.
    pub(super) fn run(wefts: [SocketAddr; 2], may_fail: bool, scene: impl FnOnce(&Self)) {
        let (bank, over) = (&Self::default(), &AtomicBool::new(false));
        std::thread::scope(|scope| {
            for teller in 0..TELLERS {
                scope.spawn(move || {
                    while let Err(error) = bank.work(teller, wefts[teller % 2], over) {
                        assert!(may_fail, "{error}");
                        eventually(PATIENCE, "its weft is back", || {
                            over.load(Ordering::Relaxed) || Client::try_connect(wefts[teller % 2]).is_ok()
                        });
                    }
                });
            }
            let played = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| scene(bank)));
            over.store(true, Ordering::Relaxed);
            played.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
    }

    fn work(&self, teller: usize, weft: SocketAddr, over: &AtomicBool) -> std::io::Result<()> {
        let mut client = Client::try_connect(weft);
        while !over.load(Ordering::Relaxed) {
            let client = client.as_mut().map_err(|error| error.kind())?;
            // The watch keeps a transfer whose outcome was unknown from counting twice.
            let turn = 1 + number(&ask(client, &format!("WATCH count:{teller},GET count:{teller}"))?);
            let [from, to] = accounts(teller, turn);
            if ask(client, &format!("MULTI,DECRBY account:{from} {turn},INCRBY account:{to} {turn},INCR count:{teller},EXEC"))?
                != Reply::NilArray
            {
                self.0[teller].store(turn, Ordering::Relaxed);
                ask(client, &format!("SET receipt:{teller} {turn}"))?;
            }
            // One teller never pauses, so that most cuts meet a transaction.
            if teller > 0 {
                crate::support::think();
            }
        }
        Ok(())
    }

    /// The counts, as soon as each teller has made another transfer.
    pub(super) fn acknowledged(&self) -> [i64; TELLERS] {
        let read = || self.0.each_ref().map(|count| count.load(Ordering::Relaxed));
        let before = read();
        eventually(2 * PATIENCE, "the tellers work", || read().iter().zip(before).all(|(now, then)| *now > then));
        read()
    }
}

/// Checks that `client` finds a prefix of each history, with at least the transfers that were acknowledged `before`.
#[track_caller]
pub(super) fn must_be_prefix(client: &mut Client, before: [i64; TELLERS]) {
    let (mut get, mut balances) = (|key: String| number(&client.call(&["GET", &key])), [0; ACCOUNTS]);
    for (teller, least) in before.into_iter().enumerate() {
        let (count, receipt) = (get(format!("count:{teller}")), get(format!("receipt:{teller}")));
        assert!(count >= least && count >= receipt, "teller {teller}: {count} transfers, {least} acknowledged, receipt {receipt}");
        for turn in 1..=count {
            let [from, to] = accounts(teller, turn);
            balances[from] -= turn;
            balances[to] += turn;
        }
    }
    assert_eq!(std::array::from_fn(|account| get(format!("account:{account}"))), balances);
}

/// The reply to the last of `commands`, unless one gets an error.
fn ask(client: &mut Client, commands: &str) -> std::io::Result<Reply> {
    client.try_send_raw(Vec::from_iter(commands.split(',').flat_map(encode)))?;
    commands.split(',').try_fold(Reply::ok(), |_, command| match client.try_receive()? {
        error @ Reply::Error(_) => Err(std::io::Error::other(format!("{command}: {error:?}"))),
        reply => Ok(reply),
    })
}

fn accounts(teller: usize, turn: i64) -> [usize; 2] {
    let mut random = fastrand::Rng::with_seed((turn as usize * TELLERS + teller) as u64);
    [random.usize(..ACCOUNTS), random.usize(..ACCOUNTS)]
}

fn number(reply: &Reply) -> i64 {
    reply.text().map_or(0, |text| text.parse().unwrap())
}

pub(super) const TELLERS: usize = 4;
const ACCOUNTS: usize = 40;
