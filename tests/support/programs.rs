//! Programs that `make test-all` installs besides the servers: Python with its packages, and those in the folder of the tests.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A path in the folder of the tests.
pub(crate) fn in_tests(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(path)
}

/// A program of the Python environment that `tests/setup.sh` creates.
pub(crate) fn venv(program: &str) -> Command {
    let mut command = Command::new(in_tests(".venv/bin").join(program));
    // This keeps Python from writing compiled files into the source tree.
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Builds `tests/support/NAME.c` as a library that a process can load.
pub(crate) fn library(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.so"));
    // The rename is atomic, since another run of the tests may load the library at this moment.
    let new = path.with_extension(format!("{}-{:?}", std::process::id(), std::thread::current().id()));
    let source = in_tests(&format!("support/{name}.c"));
    let built = Command::new("cc").args(["-shared", "-fPIC", "-O2", "-o"]).arg(&new).arg(source).status().expect("cc; run `make test-all`");
    assert!(built.success());
    std::fs::rename(new, &path).unwrap();
    path
}
