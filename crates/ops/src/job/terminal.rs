//! Where a long command prints: lines, and on a terminal one bar below them.

use std::io::{IsTerminal as _, Write as _, stderr, stdout};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// Prints `line`. The work goes on without a reader.
pub(crate) fn say(line: &str) {
    erase_bar();
    print(&format!("{line}\n"));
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
    let is_terminal = if USES_STDERR.load(Relaxed) { stderr().is_terminal() } else { stdout().is_terminal() };
    is_terminal && std::env::var_os("TERM").is_none_or(|kind| kind != "dumb")
}

/// Replaces the bar by one that is `percent` full, before `text`.
pub(super) fn draw_bar(percent: usize, text: &str) {
    HAS_BAR.store(true, Relaxed);
    // Wrapping is off meanwhile, so that a narrow terminal cuts the text.
    print(&format!("{ERASE}\x1b[?7l[{:<20}] {percent:>3}% {text}\x1b[?7h", "#".repeat(percent / 5)));
}

pub(super) fn erase_bar() {
    if HAS_BAR.swap(false, Relaxed) {
        print(ERASE);
    }
}

fn print(text: &str) {
    let _ = match USES_STDERR.load(Relaxed) {
        true => stderr().write_all(text.as_bytes()),
        false => stdout().write_all(text.as_bytes()).and_then(|()| stdout().flush()),
    };
}

static USES_STDERR: AtomicBool = AtomicBool::new(false);
static HAS_BAR: AtomicBool = AtomicBool::new(false);

const ERASE: &str = "\r\x1b[K";
