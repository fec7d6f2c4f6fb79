//! Runs a program under callgrind and reads the total that callgrind writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::process::{find_program, run_by};

/// The path of `valgrind`.
#[derive(Debug)]
pub(crate) struct Callgrind(PathBuf);

impl Callgrind {
    pub(crate) fn find() -> anyhow::Result<Self> {
        find_program("valgrind").map(Self).context("valgrind is not installed: apt-get install valgrind")
    }

    /// `command` under callgrind, which writes a file for each thread when the program ends: `path` with `-01`, `-02` and so on.
    pub(crate) fn command(&self, command: &Command, path: &Path) -> Command {
        let out = format!("--callgrind-out-file={}", path.display());
        run_by(&self.0, &["--quiet", "--tool=callgrind", "--separate-threads=yes", &out], command)
    }

    /// The Redis server of `command` under callgrind, which counts only while it serves requests. At each LASTSAVE it writes
    /// the count since the last one to a file: `path` with `.1`, `.2` and so on.
    pub(crate) fn server(&self, command: &Command, path: &Path) -> Command {
        let out = format!("--callgrind-out-file={}", path.display());
        let options = ["--quiet", "--tool=callgrind", "--toggle-collect=readQueryFromClient", "--dump-before=lastsaveCommand", &out];
        run_by(&self.0, &options, command)
    }

    /// The first line of its `--version`.
    pub(crate) fn version(&self) -> Option<String> {
        let output = Command::new(&self.0).arg("--version").output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

/// How many instructions each thread of a run took, from the files that callgrind wrote for `path`. The main thread is the first.
pub(crate) fn instructions(path: &Path) -> anyhow::Result<Vec<u64>> {
    let texts = Vec::from_iter((1..100).map_while(|thread| fs::read_to_string(format!("{}-{thread:02}", path.display())).ok()));
    anyhow::ensure!(!texts.is_empty(), "callgrind left nothing");
    texts.iter().map(|text| total(text).context("callgrind left no total")).collect()
}

/// One line of the file names the events. Another line holds their sums in the same order.
pub(super) fn total(text: &str) -> Option<u64> {
    let fields = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).map(str::split_ascii_whitespace);
    let index = fields("events:")?.position(|name| name == "Ir")?;
    fields("totals:")?.nth(index)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_is_found_by_the_name_of_its_event() {
        assert_eq!(total("version: 1\nevents: Xy Ir\n\nfn=(1) totals.rs\n3 40 1\n\ntotals: 12 4711\n"), Some(4711));
        assert_eq!(total("events: Xy\ntotals: 4711\n"), None);
        assert_eq!(total("events: Ir\n"), None);
    }
}
