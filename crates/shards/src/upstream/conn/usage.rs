//! How close a server and this process are to their limits on connections.

use std::os::fd::{AsFd as _, AsRawFd as _};

use rustix::process::{Resource, getrlimit};
use weft_redis::resp::Info;

/// How many connections are open, and how many may be.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionUsage {
    /// The number of open connections.
    pub open: u64,
    /// The limit.
    pub max: u64,
}

impl ConnectionUsage {
    /// Reads a reply to `INFO clients`. A server that names no limit has Redis's default.
    pub fn of_server(info: &[u8]) -> Self {
        let info = Info::new(info);
        Self { open: info.number("connected_clients").unwrap_or(0), max: info.number("maxclients").unwrap_or(10_000) }
    }

    /// The file descriptors of this process. A new one gets the lowest free number, so at least that many are open.
    pub fn of_process() -> Self {
        let next = std::io::stderr().as_fd().try_clone_to_owned().map_or(u64::MAX, |new| new.as_raw_fd().unsigned_abs().into());
        Self { open: next, max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) }
    }

    /// How many more connections can be opened.
    pub(in crate::upstream) fn free(self) -> usize {
        usize::try_from(self.max.saturating_sub(self.open)).unwrap_or(usize::MAX)
    }
}

/// The owner of idle connections, which it closes when a limit comes near.
pub(in crate::upstream) trait IdleConnections {
    /// Called after an attempt to connect for database `db` has found room for `free` more connections.
    fn make_room(&self, db: u32, free: usize);
}
