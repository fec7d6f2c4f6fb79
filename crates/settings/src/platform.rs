//! What weft asks the operating system about itself, where systems differ. A figure that a system does not give is `None`.

mod process;

use rustix::system::uname;

pub use process::ProcessUsage;

/// Whether the kernel spreads new connections over the sockets that share a port. macOS gives all of them to one socket.
pub const BALANCES_SHARED_PORTS: bool = cfg!(target_os = "linux");

/// The name of this machine.
pub fn host_name() -> String {
    uname().nodename().to_string_lossy().into_owned()
}

/// The system, its release and the architecture, as INFO shows them: `Linux 6.1.0 x86_64`.
pub fn description() -> String {
    let system = uname();
    format!("{} {} {}", system.sysname().to_string_lossy(), system.release().to_string_lossy(), std::env::consts::ARCH)
}

/// How many file descriptors this process has open.
pub fn open_descriptors() -> Option<usize> {
    let folder = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };
    std::fs::read_dir(folder).ok().map(Iterator::count)
}
