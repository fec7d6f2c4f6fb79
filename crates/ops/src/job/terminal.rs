//! Where a long command prints: lines, and on a terminal one bar below them.

use std::io::{Write as _, stderr, stdout};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Prints `line`. The work goes on without a reader.
pub(crate) fn say(line: &str) {
    erase_bar();
    let _ = if USES_STDERR.load(Relaxed) { writeln!(stderr(), "{line}") } else { writeln!(stdout(), "{line}") };
}

/// `count` with the words that agree with it, as in "1 key" and "2 keys".
pub(crate) fn counted(count: impl ToString, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    let words = if count == "1" { singular } else { plural };
    format!("{count} {words}")
}

/// Prints to the standard error from now on, because the standard output carries data.
pub(crate) fn leave_stdout() {
    USES_STDERR.store(true, Relaxed);
}

pub(super) fn can_draw() -> bool {
    !draw_target().is_hidden()
}

/// Shows a bar that is `percent` full, before `text`.
pub(super) fn draw_bar(percent: u64, text: String) {
    let mut shown = shown_bar();
    let bar = shown.get_or_insert_with(|| {
        let style = ProgressStyle::with_template(TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar());
        ProgressBar::with_draw_target(Some(100), draw_target()).with_style(style.progress_chars("# "))
    });
    bar.update(|state| state.set_pos(percent));
    bar.set_message(text);
}

pub(super) fn erase_bar() {
    if let Some(bar) = shown_bar().take() {
        bar.finish_and_clear();
    }
}

fn draw_target() -> ProgressDrawTarget {
    if USES_STDERR.load(Relaxed) { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::stdout() }
}

fn shown_bar() -> MutexGuard<'static, Option<ProgressBar>> {
    BAR.lock().unwrap_or_else(PoisonError::into_inner)
}

static USES_STDERR: AtomicBool = AtomicBool::new(false);
static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);

const TEMPLATE: &str = "[{bar:20}] {pos:>3}% {wide_msg}";
