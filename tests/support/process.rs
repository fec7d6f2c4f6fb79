//! A child process that ends with its owner, and the signals that a test sends to it.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Once;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use super::{Client, PATIENCE, eventually_some};

/// A running child. Drop kills it. If the test has failed, drop also prints the end of its log.
///
/// Drop fails the test if the child has logged a panic. weft survives a panic by ending one connection, which a test may not notice.
pub(crate) struct Process {
    child: Child,
    name: String,
    log: PathBuf,
    /// Where this child began to write. After a restart, the log also has the lines of its predecessors.
    log_start: usize,
    /// The log from where this child began to write, open in case its folder goes first. `None` if the test expects a panic.
    unchecked: Option<File>,
}

impl Process {
    /// Starts `command` with its output in the file `log`.
    pub(crate) fn start(name: &str, command: Command, log: PathBuf) -> Self {
        Self::start_with(name, command, Stdio::null(), log)
    }

    /// The same with `stdin` as its input.
    pub(crate) fn start_with(name: &str, mut command: Command, stdin: Stdio, log: PathBuf) -> Self {
        FAILURES_ARE_TOLD.call_once(tell_failures);
        let output = File::options().create(true).append(true).open(&log).unwrap();
        let mut unchecked = File::open(&log).unwrap();
        let log_start = unchecked.seek(SeekFrom::End(0)).unwrap() as usize;
        command.stdin(stdin).stdout(output.try_clone().unwrap()).stderr(output);
        let child = command.spawn().unwrap_or_else(|error| panic!("{name}: {:?}: {error}; run `make test-all`", command.get_program()));
        Self { child, name: name.to_owned(), log, log_start, unchecked: Some(unchecked) }
    }

    /// Waits until it has logged `ready_text` and answers at `address`. Returns `false` if it exits instead.
    ///
    /// An answer alone proves nothing, because another program may have taken the port before this one could listen there.
    pub(crate) fn comes_up(&mut self, address: SocketAddr, ready_text: &str) -> bool {
        eventually_some(PATIENCE, &format!("{} answers a PING", self.name), || {
            if self.exit_status().is_some() {
                return Some(false);
            }
            let log = std::fs::read(&self.log).unwrap();
            if !String::from_utf8_lossy(&log[self.log_start..]).contains(ready_text) {
                return None;
            }
            Client::try_connect(address).ok()?.answers().then_some(true)
        })
    }

    /// Lets it log panics without failing the test.
    pub(crate) fn expect_panic(&mut self) {
        self.unchecked = None;
    }

    /// The first panic that it has logged and the test does not expect, with the lines after it.
    fn unexpected_panic(&mut self) -> Option<String> {
        let mut log = Vec::new();
        self.unchecked.take()?.read_to_end(&mut log).ok()?;
        let log = String::from_utf8_lossy(&log);
        let line = log[..log.find("panicked")?].rfind('\n').map_or(0, |end| end + 1);
        Some(indented(log[line..].lines().take(LOG_LINES)))
    }

    /// SIGKILL: the process cannot clean up.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// SIGSTOP: the connections stay, but the process no longer answers. Threads on other cores stop a moment later, so this waits for the
    /// last of them.
    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
        let (_, status) = waitpid(Some(Pid::from_child(&self.child)), WaitOptions::UNTRACED).unwrap().expect("a blocking wait");
        assert!(status.stopped(), "{} has ended", self.name);
    }

    /// SIGCONT, after [`Self::pause`].
    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends `signal`.
    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Its exit status, if it has ended.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Waits for its end.
    #[track_caller]
    pub(crate) fn must_exit(&mut self) -> ExitStatus {
        let what = format!("{} exits", self.name);
        eventually_some(PATIENCE, &what, || self.exit_status())
    }

    /// Waits for its end until `deadline`, and checks that it succeeded.
    #[track_caller]
    pub(crate) fn must_succeed(&mut self, deadline: Duration) {
        let what = format!("{} is done", self.name);
        let status = eventually_some(deadline, &what, || self.exit_status());
        assert!(status.success(), "{}: {status}\n{}", self.name, self.log());
    }

    /// Its peak memory in bytes, since its start or the last call of [`Self::forget_memory_peak`].
    pub(crate) fn memory_peak(&self) -> u64 {
        self.status("VmHWM:")
    }

    /// Its current memory in bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.status("VmRSS:")
    }

    /// Resets the peak to the current memory.
    pub(crate) fn forget_memory_peak(&self) {
        std::fs::write(format!("/proc/{}/clear_refs", self.child.id()), "5").unwrap();
    }

    fn status(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    }

    /// All its output so far.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        let panic = self.unexpected_panic();
        if std::thread::panicking() {
            let log = self.log();
            let from = log.lines().count().saturating_sub(LOG_LINES);
            eprint!("--- the end of the log of {}\n{}", self.name, indented(log.lines().skip(from)));
            if let Some(panic) = panic {
                eprint!("--- the first panic of {}\n{panic}", self.name);
            }
        } else if let Some(panic) = panic {
            panic!("{} has logged a panic:\n{panic}", self.name);
        }
    }
}

fn indented<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.flat_map(|line| ["  ", line, "\n"]).collect()
}

/// Prints the reason and the test's name as soon as a test fails. If the log is cut off, the summary at the end is missing first.
fn tell_failures() {
    let told_before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        // This does not use a print macro: the test harness would hold back that output until the end.
        let _ = writeln!(std::io::stderr(), "\n{}: {panic}", thread.name().unwrap_or("a thread"));
        told_before(panic);
    }));
}

static FAILURES_ARE_TOLD: Once = Once::new();

const LOG_LINES: usize = 40;
