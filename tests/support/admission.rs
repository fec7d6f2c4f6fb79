//! Lets a test begin when the machine has room for it, as `make --load-average` does.
//!
//! Some tests only compute, and others mostly wait for time-outs. No fixed number of threads suits both: the cores either idle, or weft
//! takes a starved shard for unhealthy. So the harness has many threads, and each test waits here before it uses a server.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Returns when the calling test may run. Tests pass in the order in which they came.
pub(super) fn wait() {
    thread_local!(static ADMITTED: Admitted = Admitted::in_turn());
    // The harness names a thread after its test. The threads that a test starts have passed with it.
    if thread::current().name().is_some_and(|name| name.contains("::")) {
        ADMITTED.with(|_| {});
    }
}

/// A test that runs.
struct Admitted;

impl Admitted {
    fn in_turn() -> Self {
        static TICKETS: AtomicUsize = AtomicUsize::new(0);
        static TURN: Mutex<usize> = Mutex::new(0);
        static PASSED: Condvar = Condvar::new();
        let (ticket, turn) = (TICKETS.fetch_add(1, Ordering::Relaxed), TURN.lock().unwrap_or_else(PoisonError::into_inner));
        let mut turn = PASSED.wait_while(turn, |turn| *turn != ticket).unwrap_or_else(PoisonError::into_inner);
        let (cores, since) = (thread::available_parallelism().map_or(1, NonZero::get), Instant::now());
        // The load may be that of other programs, so some tests always run.
        #[expect(clippy::missing_spin_loop, reason = "`is_full` sleeps")]
        while RUNNING.load(Ordering::Relaxed) >= 2 * cores && is_full(cores) && since.elapsed() < super::PATIENCE {}
        RUNNING.fetch_add(1, Ordering::Relaxed);
        *turn += 1;
        PASSED.notify_all();
        Self
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether, for a moment, a second thread waits for each of the `cores`. A system without `/proc` always counts as full.
fn is_full(cores: usize) -> bool {
    const SAMPLES: usize = 10;
    let runnable = |_| {
        thread::sleep(Duration::from_millis(4));
        std::fs::read_to_string("/proc/loadavg").ok()?.split([' ', '/']).nth(3)?.parse::<usize>().ok()
    };
    (0..SAMPLES).map(runnable).sum::<Option<usize>>().is_none_or(|total| total > 2 * cores * SAMPLES)
}

static RUNNING: AtomicUsize = AtomicUsize::new(0);
