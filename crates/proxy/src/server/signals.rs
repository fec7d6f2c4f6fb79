//! Signals: which stop weft, and which only tell it something.
//!
//! | signal | what weft does |
//! |---|---|
//! | SIGTERM, SIGINT | serves on for `shutdown_delay_ms`, then stops when clients are answered; each further one ends such a wait |
//! | SIGHUP | reloads the configuration; without a file, as in `weft dev`, it stops like SIGTERM |
//! | SIGUSR1, SIGUSR2 | nothing; their default would end the process |

use std::sync::Arc;

use anyhow::{Context as _, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};
use weft_settings::config::Running;

/// The signals that stop weft.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Only if a SIGHUP stops weft.
    hangup: Option<Signal>,
}

impl Signals {
    /// Handles all signals from now on, and reloads `running` at each SIGHUP. Needs a runtime.
    ///
    /// # Errors
    /// The kernel refuses a handler.
    pub(super) fn handle(running: Option<&Arc<Running>>) -> Result<Self> {
        let handle = |kind, name| signal(kind).with_context(|| format!("cannot handle {name}"));
        let mut hangup = Some(handle(SignalKind::hangup(), "SIGHUP")?);
        if let Some(running) = running
            && running.file().is_some()
            && let Some(hangup) = hangup.take()
        {
            tokio::spawn(reload(hangup, Arc::clone(running)));
        }
        tokio::spawn(ignore(handle(SignalKind::user_defined1(), "SIGUSR1")?, "SIGUSR1"));
        tokio::spawn(ignore(handle(SignalKind::user_defined2(), "SIGUSR2")?, "SIGUSR2"));
        Ok(Self { terminate: handle(SignalKind::terminate(), "SIGTERM")?, interrupt: handle(SignalKind::interrupt(), "SIGINT")?, hangup })
    }

    /// Waits for the next signal that stops weft.
    pub(super) async fn stopped(&mut self) {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = hangup => {}
        }
    }
}

async fn reload(mut hangup: Signal, running: Arc<Running>) {
    while hangup.recv().await.is_some() {
        let running = Arc::clone(&running);
        // The result is in the log.
        let _ = tokio::task::spawn_blocking(move || running.reload()).await;
    }
}

async fn ignore(mut received: Signal, name: &'static str) {
    while received.recv().await.is_some() {
        tracing::info!("{name} does nothing; SIGHUP reloads the configuration, SIGTERM stops weft");
    }
}
