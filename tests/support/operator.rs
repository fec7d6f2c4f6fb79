//! An operator at a terminal, in a folder with a `proxy.yaml`.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;

use super::{PATIENCE, Process, Shards, binary, eventually, eventually_some, without_test_variables};

/// Runs weft's commands.
pub(crate) struct Operator(TempDir);

impl Operator {
    /// With the file of `shards`.
    pub(crate) fn of(shards: &Shards) -> Self {
        Self::with(&format!("topology: {}", shards.topology()))
    }

    /// With this text as the file.
    pub(crate) fn with(file: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("proxy.yaml"), file).unwrap();
        Self(folder)
    }

    /// The full path of `name` in the folder.
    pub(crate) fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Starts `weft` with `args`.
    pub(crate) fn begin(&self, args: &str) -> Process {
        Self::begin_in(self.0.path(), args)
    }

    /// The same in any `folder`.
    pub(crate) fn begin_in(folder: &Path, args: &str) -> Process {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let mut command = Command::new(binary());
        without_test_variables(&mut command).current_dir(folder).args(args.split(' '));
        Process::start(&format!("weft {args}"), command, folder.join(format!("run-{}.log", RUNS.fetch_add(1, Ordering::Relaxed))))
    }

    /// Starts it, and waits until it has printed `words`.
    #[track_caller]
    pub(crate) fn until(&self, args: &str, words: &str) -> Process {
        let mut run = self.begin(args);
        eventually(5 * PATIENCE, words, || run.log().contains(words) || run.exit_status().is_some());
        assert!(run.log().contains(words), "{}", run.log());
        run
    }

    /// Runs it, and returns what it has printed.
    #[track_caller]
    pub(crate) fn must_run(&self, args: &str) -> String {
        let mut run = self.begin(args);
        run.must_succeed(5 * PATIENCE);
        run.log()
    }

    /// Runs it, which has to end with code 1 and print `words`.
    #[track_caller]
    pub(crate) fn must_fail(&self, args: &str, words: &str) -> String {
        let mut run = self.begin(args);
        let status = eventually_some(5 * PATIENCE, args, || run.exit_status());
        assert!(status.code() == Some(1) && run.log().contains(words), "{status}, and not `{words}`: {}", run.log());
        run.log()
    }
}
