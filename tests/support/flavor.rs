//! The kinds of servers, and their programs.
//!
//! Most tests run on the *main server*: the program that `WEFT_REDIS_SERVER` names, or else `redis-server` or `valkey-server` on PATH. A test
//! names another kind only if it is about that kind. `tests/setup.sh` installs these.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use super::in_tests;

/// A kind of server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flavor {
    /// Redis 7.0, the oldest server that weft supports.
    Redis7,
    /// Redis 8.8, which has commands that weft's table lacks. As the main server, any Redis after 7.0 counts as this.
    Redis8,
    /// Valkey 9.1. As the main server, any Valkey counts as this.
    Valkey,
}

impl Flavor {
    /// The kind of the main server.
    pub(crate) fn main() -> Self {
        MAIN.0
    }

    /// The main server. With all tests, also Valkey unless it is that.
    pub(crate) fn usual() -> impl Iterator<Item = Self> + Clone {
        let has_second = cfg!(feature = "all-tests") && Self::main() != Self::Valkey;
        [Self::main(), Self::Valkey].into_iter().take(if has_second { 2 } else { 1 })
    }

    /// The program to start.
    pub(crate) fn program(self) -> PathBuf {
        if self == Self::main() {
            return MAIN.1.clone();
        }
        let (variable, installed) = match self {
            Self::Redis7 => ("WEFT_REDIS7_SERVER", ".venv/bin/redis7-server"),
            Self::Redis8 => ("WEFT_REDIS8_SERVER", ".venv/bin/redis8-server"),
            Self::Valkey => ("WEFT_VALKEY_SERVER", ".venv/bin/valkey-server"),
        };
        std::env::var_os(variable).map_or_else(|| in_tests(installed), PathBuf::from)
    }

    /// The kind of the server that prints `version`. Under the name `redis-server`, Valkey still calls itself Valkey.
    fn of_version(version: &str) -> Self {
        if !version.starts_with("Redis") {
            Self::Valkey
        } else if version.contains(" v=7.0.") {
            Self::Redis7
        } else {
            Self::Redis8
        }
    }
}

static MAIN: LazyLock<(Flavor, PathBuf)> = LazyLock::new(|| {
    let programs = match std::env::var_os("WEFT_REDIS_SERVER") {
        Some(program) => vec![program],
        None => vec!["redis-server".into(), "valkey-server".into()],
    };
    for program in programs {
        if let Ok(output) = Command::new(&program).arg("--version").output() {
            return (Flavor::of_version(&String::from_utf8_lossy(&output.stdout)), program.into());
        }
    }
    // Hundreds of tests would fail with the same message. The harness would hold back the output of a print macro.
    let _ = writeln!(std::io::stderr(), "\nerror: the tests need redis-server or valkey-server on PATH; `make test` installs one");
    std::process::exit(1)
});
