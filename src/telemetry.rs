//! Logging, as configured. Lines go to stderr and never contain a client's values.
//!
//! A failed assertion is a panic. It is logged and counted here, and ends only the task that it happens in: one connection, or one attempt
//! of a transaction. Another task resolves that attempt, as if its proxy had died.

mod lines;

use std::io::{IsTerminal as _, Write as _};
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{fmt, registry, reload};
use weft_metrics::FAILED_ASSERTIONS;
use weft_settings::config::{LogConfig, LogFormat, LogLevel};

use self::lines::Lines;

/// Starts logging, and returns how to change the level. Only the first call in a process has an effect.
pub fn init(config: &LogConfig) -> impl Fn(LogLevel) + Send + Sync + use<> {
    let (level, handle) = reload::Layer::new(filter(config.level));
    // Without a reader of stderr there is no place to report that either.
    let lines = fmt::layer().with_ansi(std::io::stderr().is_terminal()).with_writer(Lines::new(config.format)).log_internal_errors(false);
    // An error means that logging was started before, by a program that embeds weft.
    let _ = match config.format {
        LogFormat::Text => registry().with(level).with(lines).try_init(),
        LogFormat::Json => registry().with(level).with(lines.json().flatten_event(true)).try_init(),
    };
    IS_JSON.store(config.format == LogFormat::Json, Ordering::Relaxed);
    std::panic::set_hook(Box::new(report));
    // It fails only if logging was started before.
    move |level| drop(handle.reload(filter(level)))
}

/// Writes the `error` with which the process ends. A collector of JSON would drop a line of text.
pub fn fatal(error: &str) {
    if IS_JSON.load(Ordering::Relaxed) { tracing::error!("{error}") } else { eprintln!("weft: {error}") }
}

/// Writes a `warning` about how weft was started, whether or not logging has begun.
pub fn warn(warning: &str) {
    if IS_JSON.load(Ordering::Relaxed) {
        tracing::warn!("{warning}");
    } else {
        // A closed output has no reader to warn.
        let _ = writeln!(std::io::stderr(), "warning: {warning}");
    }
}

static IS_JSON: AtomicBool = AtomicBool::new(false);

fn report(panic: &PanicHookInfo<'_>) {
    FAILED_ASSERTIONS.fetch_add(1, Ordering::Relaxed);
    let at = panic.location().map(ToString::to_string).unwrap_or_default();
    tracing::error!(at, what = panic.payload_as_str(), "a task has panicked: this is a fault in weft, please report it");
}

fn filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    }
}
