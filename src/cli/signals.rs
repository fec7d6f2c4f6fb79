//! Lets signals end a command that is the first process of its container.
//!
//! The kernel gives process 1 only the signals that it handles. Without a handler, a job would run on until it gets SIGKILL.

use std::{io, process, thread};

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

/// Makes each of `kinds` end this process at once, with the code that a shell reports for it. Only process 1 needs that.
pub(super) fn exit_on(kinds: &[SignalKind]) -> io::Result<()> {
    if process::id() != 1 || kinds.is_empty() {
        return Ok(());
    }
    let runtime = Builder::new_current_thread().enable_io().build()?;
    for &kind in kinds {
        let _context = runtime.enter();
        let mut received = signal(kind)?;
        runtime.spawn(async move {
            if received.recv().await.is_some() {
                process::exit(128 + kind.as_raw_value());
            }
        });
    }
    // The command's own thread may block, for example on its standard input.
    thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(())
}
