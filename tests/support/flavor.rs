//! The kinds of servers, and their programs.
//!
//! Most tests run on the *main server*: the program that `WEFT_REDIS_SERVER` names, or else `redis-server` or `valkey-server` on PATH. A test
//! names another kind only if it is about that kind. `tests/setup.sh` installs these.

use std::io::Write as _;
use std::path::{Path, PathBuf};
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
    fn of_version(version: &str) -> Option<Self> {
        if !version.contains(" v=") {
            None
        } else if !version.starts_with("Redis") {
            Some(Self::Valkey)
        } else if version.contains(" v=7.0.") {
            Some(Self::Redis7)
        } else {
            Some(Self::Redis8)
        }
    }
}

static MAIN: LazyLock<(Flavor, PathBuf)> = LazyLock::new(|| {
    find_main(std::env::var_os("WEFT_REDIS_SERVER").map(PathBuf::from)).unwrap_or_else(|error| {
        // Hundreds of tests would fail with the same message. The harness would hold back the output of a print macro.
        let _ = writeln!(std::io::stderr(), "\nerror: {error}");
        std::process::exit(1)
    })
});

fn find_main(named: Option<PathBuf>) -> Result<(Flavor, PathBuf), String> {
    if let Some(program) = named {
        return identify(&program).ok_or_else(|| format!("WEFT_REDIS_SERVER is {program:?}, which is no server of Redis or Valkey"));
    }
    let found = ["redis-server", "valkey-server"].into_iter().find_map(|name| identify(Path::new(name)));
    found.ok_or_else(|| "the tests need redis-server or valkey-server on PATH; `make test` installs one".to_owned())
}

fn identify(program: &Path) -> Option<(Flavor, PathBuf)> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let flavor = Flavor::of_version(&String::from_utf8_lossy(&output.stdout))?;
    Some((flavor, program.to_owned()))
}

#[test]
fn a_named_program_that_is_no_server_is_reported_with_its_variable() {
    for program in ["", "/nonexistent", "true"] {
        let expected = format!("WEFT_REDIS_SERVER is {program:?}, which is no server of Redis or Valkey");
        assert_eq!(find_main(Some(program.into())), Err(expected));
    }
}
