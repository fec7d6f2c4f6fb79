//! Reads a log of MONITOR as [steps](Step), as often as needed.
//!
//! A server shows MULTI when it arrives, the queued commands right before their EXEC, and the commands of a script right after its call.
//! Unlike `weft advise`, a replay skips no line: the requests after it would run on other data than they did.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, IsTerminal as _, Read, Seek as _, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use weft_advise::{AnonymousClients, Line, Lines, SCRIPT_CLIENT, Source};
use weft_redis::command::{self, LookupError};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;

use super::step::{Call, Doubt, Step};
use crate::listen::hear;
use crate::listen::saved::unpacked;

/// A log in a file. What comes from a server or a pipe is kept in a temporary one that has no name.
pub struct Recording {
    name: String,
    file: File,
    /// What is known about the recorded server.
    pub source: Source,
    /// Whether this process has stopped the recording, perhaps inside a line.
    is_live: bool,
}

impl Recording {
    /// Opens a saved log. `-` is the standard input.
    pub fn open(path: &Path) -> Result<Self> {
        let (name, file) = if path.as_os_str() == "-" {
            ensure!(!io::stdin().is_terminal(), "the standard input is a terminal; pipe the log into it");
            ("the standard input".to_owned(), spool(io::stdin().lock())?)
        } else {
            let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
            ensure!(!file.metadata()?.is_dir(), "{} is a folder; name a log of MONITOR", path.display());
            (path.display().to_string(), if file.metadata()?.is_file() { file } else { spool(file)? })
        };
        Ok(Self { name, file, source: Source::default(), is_live: false })
    }

    /// Records `server` for `duration`, or until Ctrl-C. The replay begins afterwards, so its speed does not matter to the server.
    pub async fn of_server(server: &NodeAddr, upstream: &UpstreamConfig, duration: Duration) -> Result<Self> {
        let mut file = BufWriter::new(tempfile::tempfile().context(NO_ROOM)?);
        let (log, _) = hear(server, upstream, duration, &mut file).await.with_context(|| format!("cannot listen to {server}"))?;
        file.flush().context(NO_ROOM)?;
        Ok(Self { name: server.to_string(), file: file.into_parts().0, source: log.source, is_live: true })
    }

    /// Begins a pass. An earlier one must not go on.
    pub(super) fn steps(&self) -> Result<Steps<'_>> {
        (&self.file).rewind()?;
        let input = BufReader::with_capacity(READ_BYTES, unpacked(&self.file).context(self.name.clone())?);
        let lines = Lines::new(LINE_BYTES_MAX);
        Ok(Steps { recording: self, input, lines, anonymous: AnonymousClients::default(), joiner: Joiner::default(), has_ended: false })
    }
}

fn spool(mut input: impl Read) -> Result<File> {
    let mut file = tempfile::tempfile().context(NO_ROOM)?;
    io::copy(&mut input, &mut file).context(NO_ROOM)?;
    Ok(file)
}

/// One pass over a [`Recording`].
pub(super) struct Steps<'a> {
    recording: &'a Recording,
    input: BufReader<Box<dyn Read + 'a>>,
    lines: Lines,
    anonymous: AnonymousClients,
    joiner: Joiner,
    has_ended: bool,
}

impl Steps<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<Step>> {
        while self.joiner.ready.is_empty() && !self.has_ended {
            // Lets the runtime see a signal.
            tokio::task::coop::consume_budget().await;
            self.read().with_context(|| format!("{}, line {}", self.recording.name, self.lines.number()))?;
        }
        Ok(self.joiner.ready.pop_front())
    }

    /// Reads up to the end of a line.
    fn read(&mut self) -> Result<()> {
        let mut bytes = match self.input.fill_buf() {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(self.cut()),
            read => read?,
        };
        let len = bytes.len();
        let is_whole = self.lines.fill(&mut bytes);
        let used = len - bytes.len();
        self.input.consume(used);
        ensure!(!self.lines.is_full(), "it is longer than {} MiB", LINE_BYTES_MAX >> 20);
        self.has_ended = len == 0;
        if is_whole || self.has_ended && !self.recording.is_live {
            self.take_line()?;
            self.lines.advance();
        }
        if self.has_ended {
            self.joiner.add_all(self.anonymous.release())?;
            self.joiner.end();
        }
        Ok(())
    }

    fn take_line(&mut self) -> Result<()> {
        let is_short = |line: &Line<'_>| line.is_cut || matches!(command::lookup(&line.request), Err(LookupError::WrongArity(_)));
        match self.lines.parse() {
            Ok(None) => Ok(()),
            Ok(Some(line)) if self.has_ended && is_short(&line) => Err(self.cut()),
            Ok(Some(line)) if line.is_cut => bail!("it ends inside an argument; a replay needs a log whose lines are not shortened"),
            Ok(Some(line)) if self.anonymous.owns(&line) => self.joiner.add_all(self.anonymous.add(line)),
            Ok(Some(line)) => {
                self.joiner.add_all(self.anonymous.release())?;
                self.joiner.add(line)
            }
            Err(_) if self.has_ended && self.joiner.has_lines => Err(self.cut()),
            Err(expected) => bail!("it is not as `redis-cli monitor` writes it: expected {expected}"),
        }
    }

    fn cut(&self) -> anyhow::Error {
        anyhow!("the log is cut off here; pipe the text before it through `head -n {} | weft replay --from -`", self.lines.number() - 1)
    }
}

/// Joins lines to steps.
#[derive(Default)]
struct Joiner {
    /// The MULTI of each client whose queued commands are yet to come.
    multis: HashMap<Bytes, Step>,
    /// The latest step, to which more lines may belong.
    held: Option<Step>,
    held_bytes: usize,
    ready: VecDeque<Step>,
    has_lines: bool,
}

impl Joiner {
    fn add_all(&mut self, lines: Vec<Line<'_>>) -> Result<()> {
        lines.into_iter().try_for_each(|line| self.add(line))
    }

    fn add(&mut self, line: Line<'_>) -> Result<()> {
        self.has_lines = true;
        self.held_bytes += size_of::<Call>() + line.request.bytes().len();
        ensure!(self.held_bytes <= STEP_BYTES_MAX, "its transaction or script is larger than {} MiB", STEP_BYTES_MAX >> 20);
        let call = Call::new(line.number, line.db, line.request);
        if line.client == SCRIPT_CLIENT {
            let caller = self.held.as_mut().and_then(|step| step.calls.last_mut());
            if let Some(caller) = caller.filter(|caller| caller.script.is_some()) {
                caller.inner.push(call);
            }
            return Ok(());
        }
        let name = call.name();
        if !self.held.as_ref().is_some_and(|held| held.is_transaction() && held.client == line.client && name != "multi") {
            self.release();
            self.held = if name == "multi" { None } else { self.multis.remove(line.client) };
        }
        let step = |call| Step::of(Bytes::copy_from_slice(line.client), line.time, call);
        match (&mut self.held, name) {
            (_, "multi") => self.open(step(call)),
            (Some(transaction), "exec" | "discard") => {
                transaction.calls.push(call);
                transaction.time = line.time;
                self.ready.extend(self.held.take());
            }
            (Some(transaction), _) => transaction.calls.push(call),
            (None, "exec" | "discard") => self.ready.push_back(incomplete(step(call))),
            (None, _) => self.held = Some(step(call)),
        }
        Ok(())
    }

    fn open(&mut self, multi: Step) {
        // MONITOR does not show that a client has left. So many are nearly all of such clients.
        if self.multis.len() == OPEN_MULTIS_MAX {
            self.end();
        }
        let earlier = self.multis.insert(multi.client.clone(), multi);
        self.ready.extend(earlier.map(incomplete));
    }

    /// Ends the held step. Commands that no EXEC follows were not queued: their client had the address of one that left after MULTI.
    fn release(&mut self) {
        self.held_bytes = 0;
        let Some(held) = self.held.take() else { return };
        for call in held.calls {
            let is_multi = call.name() == "multi";
            let step = Step::of(held.client.clone(), held.time, call);
            self.ready.push_back(if is_multi { incomplete(step) } else { step });
        }
    }

    fn end(&mut self) {
        self.release();
        self.ready.extend(self.multis.drain().map(|(_, multi)| incomplete(multi)));
    }
}

fn incomplete(mut step: Step) -> Step {
    step.calls[0].omission = Some(Doubt::Incomplete);
    step
}

const NO_ROOM: &str = "cannot keep the log in a temporary file; set TMPDIR";

const READ_BYTES: usize = 64 << 10;
const LINE_BYTES_MAX: usize = 256 << 20;
const STEP_BYTES_MAX: usize = 1 << 30;
const OPEN_MULTIS_MAX: usize = 10_000;
