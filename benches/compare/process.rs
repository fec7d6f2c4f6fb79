//! Server processes that end with the bench. Each starts on a free port of the loopback and is ready when it answers. Drop kills it. Where
//! `setpriv` exists, the kernel kills it if the bench is killed first.

#[path = "../../tests/support/ports.rs"]
mod ports;

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::client::Client;

/// How long a server may take until it answers a request.
/// Long enough for a start under valgrind on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
const READY_POLL: Duration = Duration::from_millis(2);
/// How long a server may take to end after SIGTERM.
const END_TIMEOUT: Duration = Duration::from_secs(30);

/// A running server.
pub(crate) struct Server {
    child: Child,
    address: SocketAddr,
    log: PathBuf,
}

impl Server {
    /// Starts `command`, which must listen on `address`, and waits until it answers. Its output goes to `<name>.log` in `directory`.
    pub(crate) fn start(name: &str, command: Command, address: SocketAddr, directory: &Path) -> anyhow::Result<Self> {
        let mut server = Self::spawn(name, command, address, directory)?;
        // PING does not do here: some proxies answer it themselves before they have reached a shard.
        server.wait_for(&["GET", "ready"]).with_context(|| format!("{name} does not start"))?;
        Ok(server)
    }

    /// The same without the wait. The calling thread must outlive the server.
    pub(crate) fn spawn(name: &str, command: Command, address: SocketAddr, directory: &Path) -> anyhow::Result<Self> {
        let path = directory.join(format!("{name}.log"));
        let log = File::create(&path)?;
        let mut command = match find_program("setpriv") {
            Some(setpriv) => run_by(&setpriv, &["--pdeathsig", "KILL"], &command),
            None => command,
        };
        let child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("starting {}", command.get_program().display()))?;
        Ok(Self { child, address, log: path })
    }

    /// The address that it listens on.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its process id.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        let process = Pid::from_raw(i32::try_from(self.id())?).context("a process has an id")?;
        kill_process(process, Signal::TERM)?;
        let deadline = Instant::now() + END_TIMEOUT;
        while self.child.try_wait()?.is_none() {
            if Instant::now() > deadline {
                bail!("it does not end");
            }
            thread::sleep(READY_POLL);
        }
        Ok(())
    }

    /// Waits until it answers `request` without an error.
    pub(crate) fn wait_for(&mut self, request: &[&str]) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let answer = Client::connect(self.address).and_then(|mut client| client.call(request));
            let Err(error) = answer else { return Ok(()) };
            // A new node of a cluster has no slots yet.
            if format!("{error:#}").contains("Hash slot not served") {
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("{status}: {}", last_line(&self.log));
            }
            if Instant::now() > deadline {
                bail!("{error:#}: {}", last_line(&self.log));
            }
            thread::sleep(READY_POLL);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The server holds nothing worth keeping, and drop cannot report an error.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// A free address of the loopback, different at each call. The kernel's own choice would not do: it may name a port again, or give it to a
/// connection, before the server has started.
pub(crate) fn free_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, ports::free_port()).into()
}

/// The program called `name` in PATH.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?).map(|directory| directory.join(name)).find(|path| path.is_file())
}

/// `command` started by `wrapper`, which sets something up and then replaces itself by the command. The process id stays the same.
pub(crate) fn run_by(wrapper: &Path, arguments: &[&str], command: &Command) -> Command {
    let mut wrapped = Command::new(wrapper);
    wrapped.args(arguments).arg(command.get_program()).args(command.get_args());
    wrapped.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    wrapped
}

fn last_line(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("it said nothing").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_exits_is_reported_with_its_last_words() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let mut command = Command::new("sh");
        command.args(["-c", "echo first; echo no such option >&2; exit 3"]);
        let error = Server::start("it", command, free_address(), directory.path()).err().map(|error| format!("{error:#}"));
        assert_eq!(error.as_deref(), Some("it does not start: exit status: 3: no such option"));
        Ok(())
    }

    #[test]
    fn no_address_is_handed_out_twice() {
        let addresses: std::collections::HashSet<SocketAddr> = (0..1_000).map(|_| free_address()).collect();
        assert_eq!(addresses.len(), 1_000);
    }

    #[test]
    fn programs_are_found_in_the_path() {
        assert!(find_program("sh").is_some_and(|path| path.is_absolute()));
        assert_eq!(find_program("no-such-program-here"), None);
    }
}
