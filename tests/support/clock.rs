//! A wrong clock for a process under test. A preloaded library of our own stands between the process and the kernel. It shifts only the
//! time of day; the clock for measuring time spans stays correct, as on a machine that was set wrong. (libfaketime does the same, but not
//! for servers that are linked with jemalloc.)

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};

use tempfile::TempDir;

use super::programs::library;

/// A clock that a test can set. Clones share one clock.
#[derive(Clone)]
pub(crate) struct Clock {
    folder: Arc<TempDir>,
}

impl Clock {
    /// A clock that is `seconds` ahead of the machine's, or behind.
    pub(crate) fn ahead_by(seconds: i64) -> Self {
        let clock = Self { folder: Arc::new(tempfile::tempdir().unwrap()) };
        std::fs::write(clock.file(), seconds.to_ne_bytes()).unwrap();
        clock
    }

    /// Sets it to this many seconds ahead of the machine's clock. The processes that use it see the change at once.
    pub(crate) fn set(&self, seconds: i64) {
        // The processes have this file mapped, so it must not be replaced.
        let file = std::fs::File::options().write(true).open(self.file()).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &seconds.to_ne_bytes(), 0).unwrap();
        // Valkey 9 reads the time of day only if it has not done so for a millisecond.
        std::thread::sleep(Duration::from_millis(2));
    }

    /// Stops it about `seconds` ahead of the machine's clock, until it is [set](Self::set) again.
    pub(crate) fn stop_at(&self, seconds: i64) {
        self.set(i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap() + seconds);
    }

    /// The environment of a process that uses this clock.
    pub(crate) fn environment(&self) -> [(String, String); 2] {
        [("LD_PRELOAD", LIBRARY.clone()), ("CLOCK_FILE", self.file())]
            .map(|(name, path)| (name.to_owned(), path.to_str().unwrap().to_owned()))
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("seconds")
    }
}

/// The library, which the first test that needs it builds.
static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| library("clock"));
