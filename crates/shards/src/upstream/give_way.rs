//! Lets a worker's other tasks run between the steps of long work.

use std::cell::Cell;
use std::time::{Duration, Instant};

thread_local! {
    /// How many steps were taken on this thread since the clock was read, and when other tasks could run last, as far as is known.
    static TURN: Cell<(usize, Option<Instant>)> = const { Cell::new((0, None)) };
}

/// Lets other tasks run if none could for a while. A command over thousands of keys calls this before each step, because otherwise the
/// worker's other clients would wait for all of them. It costs next to nothing for a command with few steps.
pub async fn give_way() {
    count(1).await;
}

/// Like [`give_way`], after so many `steps` at once. A few steps do not count, so that a small command never yields.
pub async fn give_way_after(steps: usize) {
    if steps >= STEPS {
        count(steps).await;
    }
}

async fn count(steps: usize) {
    let (before, since) = TURN.get();
    let steps = before + steps;
    TURN.set((steps % STEPS, since));
    if steps >= STEPS && since.is_none_or(|since| since.elapsed() >= TURN_MAX) {
        if steps >= STEPS_LONG {
            // Another client's GET needs several turns, and would wait for a long stretch before each of them.
            Box::pin(tokio::time::sleep(ROUND_TRIP)).await;
        } else {
            tokio::task::yield_now().await;
        }
        TURN.set((0, Some(Instant::now())));
    }
}

/// The clock is read once in so many steps.
const STEPS: usize = 16;

/// How long others wait for long work.
const TURN_MAX: Duration = Duration::from_millis(2);

/// So many steps at once take several milliseconds. After them, others get the time for a whole command.
const STEPS_LONG: usize = 16 * 1024;
const ROUND_TRIP: Duration = Duration::from_millis(1);
