//! Runs a program through weft, and records the replies and their times.

mod observers;

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use super::commands::{Command, GENERIC, Keys, Word, each, split_exec};
use super::program::{Piped, Program, Turn};
use crate::support::{Args as _, PATIENCE, Reply};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::stage::{Line, RETRY, Stage};
use crate::swarm::told;
use crate::swarm::world::Feature::SecondDatabase;

/// One thing that a client has asked for, and its reply.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) client: usize,
    pub(super) weft_index: usize,
    pub(super) what: What,
    /// `None` if the connection broke first.
    pub(super) reply: Option<Reply>,
    /// Requests of one pipeline have the same time here.
    pub(super) invoked: Duration,
    pub(super) completed: Duration,
}

#[derive(Clone)]
pub(super) enum What {
    One(Command),
    /// A transaction, and the WATCH commands before it.
    Exec(Vec<Command>, Vec<Watch>),
    /// A PUBLISH whose message a subscriber had at this moment.
    Heard(Duration),
    /// KEYS, or all pages of a SCAN.
    List {
        is_scan: bool,
    },
    Count,
    Flush,
}

#[derive(Clone, Copy)]
pub(super) struct Watch {
    pub(super) keys: Keys,
    pub(super) invoked: Duration,
    pub(super) completed: Duration,
}

impl Request {
    pub(super) fn commands(&self) -> &[Command] {
        match &self.what {
            What::One(command) => std::slice::from_ref(command),
            What::Exec(commands, _) => commands,
            What::Heard(_) | What::List { .. } | What::Count | What::Flush => &[],
        }
    }

    pub(super) fn has_met_fault(&self) -> bool {
        is_fault(self.reply.as_ref())
    }
}

/// Runs `program`. Its clients have the numbers from 1 on.
pub(super) fn play(program: &Program, stage: &Stage<'_>) -> Vec<Request> {
    let mut furnisher = Actor::new(stage, program, 0, program.clients[0].0);
    furnisher.connect();
    let start = Barrier::new(program.clients.len() + 1);
    let run = |number: usize| {
        let (weft_index, turns) = &program.clients[number];
        let mut actor = Actor::new(stage, program, number + 1, *weft_index);
        actor.connect();
        // Once for the connections, and once for the furniture.
        start.wait();
        start.wait();
        turns.iter().take_while(|_| !stage.is_spoilt()).for_each(|turn| actor.take(turn));
        actor.requests
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..program.clients.len()).map(|number| scope.spawn(move || run(number))).collect();
        start.wait();
        stage.use_keys(program.keys.iter().take(5).cloned());
        furnisher.plain(&program.furniture);
        let work = || {
            start.wait();
            clients.into_iter().flat_map(|client| client.join().expect("a client does not fail")).collect::<Vec<_>>()
        };
        furnisher.requests.extend(if program.looks.is_empty() { work() } else { observers::beside(program, stage, work) });
        furnisher.requests
    })
}

/// Sends a flush for each such event.
pub(super) fn flush_now_and_then(stage: &Stage<'_>) -> Vec<Request> {
    let (nothing, mut rng) = (Program::default(), stage.world.dice("flushes", stage.round));
    let mut actor = Actor::new(stage, &nothing, 0, rng.usize(..stage.world.wefts()));
    while stage.next_flush() {
        let _still = stage.moved.lock().unwrap();
        actor.record(&[rng.choice(["FLUSHDB", "FLUSHALL", "FLUSHDB ASYNC"]).unwrap().args()], vec![Some(What::Flush)]);
    }
    actor.requests
}

/// Reads one large value again and again until the round `is_done`, so that other clients' replies wait behind it.
pub(super) fn congest(stage: &Stage<'_>, is_done: &AtomicBool) {
    let (nothing, value) = (Program::default(), vec![b'v'; 300_000]);
    let mut actor = Actor::new(stage, &nothing, 0, stage.round % stage.world.wefts());
    actor.record(&[vec![&b"SET"[..], b"ballast", &value]], vec![None]);
    while !is_done.load(Ordering::Relaxed) && !stage.is_spoilt() {
        match actor.record(&["GET ballast".args()], vec![None]).pop() {
            Some(Reply::Bulk(read)) if read == value => {}
            // A flush or a full shard leaves no value.
            None | Some(Reply::Nil | Reply::Error(_)) => {}
            Some(other) => stage.report(Finding::new(Kind::Unexplained, "GET of a large value", format!("{:.200}", format!("{other:?}")))),
        }
        sleep(RETRY);
    }
}

/// Reads all keys of `program` with their times to live.
pub(super) fn read_all(program: &Program, stage: &Stage<'_>) -> Result<Vec<Request>, Finding> {
    let mut actor = Actor::new(stage, program, 0, program.keys.len() % stage.world.wefts());
    let types = actor.read((0..program.keys.len()).map(|key| format!("TYPE _{key}")).collect())?;
    let reads = types.iter().enumerate().flat_map(|(key, kind)| {
        let reads = match kind.text().unwrap_or_default().as_str() {
            "string" => "GET K",
            "list" => "LRANGE K 0 -1",
            "hash" if stage.world.has(crate::swarm::world::Feature::NewCommands) => "HGETALL K;HTTL K FIELDS 2 f g",
            "hash" => "HGETALL K",
            "set" => "SMEMBERS K",
            "zset" => "ZRANGE K 0 -1 WITHSCORES",
            "stream" if super::normal::may_drop_unused_consumers(stage.world) => {
                "XRANGE K - +;XINFO GROUPS K;XPENDING K g;XINFO CONSUMERS K g"
            }
            "stream" => "XRANGE K - +;XINFO GROUPS K;XPENDING K g",
            _ => return Vec::new(),
        };
        reads.split(';').chain(["TTL K"]).map(|read| read.replace(" K", &format!(" _{key}"))).collect()
    });
    actor.read(reads.collect())?;
    Ok(actor.requests)
}

/// A client. If its connection breaks, it goes on through the next weft.
pub(super) struct Actor<'a> {
    stage: &'a Stage<'a>,
    program: &'a Program,
    number: usize,
    weft_index: usize,
    line: Option<Line<'a>>,
    watches: Vec<Watch>,
    requests: Vec<Request>,
}

impl<'a> Actor<'a> {
    fn new(stage: &'a Stage<'a>, program: &'a Program, number: usize, weft_index: usize) -> Self {
        Self { stage, program, number, weft_index, line: None, watches: Vec::new(), requests: Vec::new() }
    }

    /// The replies to `commands`, which it repeats until none meets a fault.
    pub(super) fn insist<A: AsRef<[u8]>>(stage: &Stage<'_>, commands: &[Vec<A>]) -> Result<Vec<Reply>, Finding> {
        let nothing = Program::default();
        Actor::new(stage, &nothing, 0, stage.round % stage.world.wefts()).repeat(commands, &vec![None; commands.len()])
    }

    fn read(&mut self, reads: Vec<String>) -> Result<Vec<Reply>, Finding> {
        let commands: Vec<Command> = reads.iter().map(|text| Command::of(text)).collect();
        self.repeat(&self.spelt(&commands), &commands.into_iter().map(What::One).map(Some).collect::<Vec<_>>())
    }

    /// Repeats those of `commands` that meet a fault. No event is under way, so weft must recover.
    fn repeat<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>], whats: &[Option<What>]) -> Result<Vec<Reply>, Finding> {
        let (since, mut replies) = (self.stage.now(), vec![None; commands.len()]);
        loop {
            let open: Vec<usize> = (0..commands.len()).filter(|index| is_fault(replies[*index].as_ref())).collect();
            if open.is_empty() || self.stage.is_spoilt() {
                return Ok(replies.into_iter().flatten().collect());
            }
            if self.stage.now() > since + 4 * PATIENCE {
                return Err(Finding::new(Kind::Late, "weft does not recover", format!("{:?}", replies[open[0]])));
            }
            let again: Vec<Vec<&[u8]>> = open.iter().map(|index| commands[*index].iter().map(A::as_ref).collect()).collect();
            let answers = self.record(&again, open.iter().map(|index| whats[*index].clone()).collect());
            open.into_iter().zip(answers).for_each(|(index, reply)| replies[index] = Some(reply));
        }
    }

    fn connect(&mut self) {
        if self.line.is_none() {
            let is_second = self.stage.world.has(SecondDatabase) && !self.stage.round.is_multiple_of(3);
            let greeting = [self.program.resp3.then_some("HELLO 3"), is_second.then_some("SELECT 1")];
            self.line = self.stage.connect(self.weft_index, &greeting.into_iter().flatten().collect::<Vec<_>>());
            self.weft_index = (self.weft_index + usize::from(self.line.is_none())) % self.stage.world.wefts();
        }
    }

    fn take(&mut self, turn: &Turn) {
        match turn {
            Turn::Think(time) => sleep(*time),
            Turn::Plain(commands) => self.plain(commands),
            Turn::Watch(keys) => self.watch(*keys),
            Turn::Interlude(guest) => self.interlude(guest.as_ref()),
            Turn::Transaction(commands) => self.pipeline(&[Piped::Transaction(commands.clone())], usize::MAX),
            Turn::Pipeline(requests, burst) => self.pipeline(requests, *burst),
            Turn::List(None) => drop(self.record(&["KEYS *".args()], vec![Some(What::List { is_scan: false })])),
            Turn::List(Some(count)) => self.scan(*count),
            Turn::Count => drop(self.record(&["DBSIZE".args()], vec![Some(What::Count)])),
        }
    }

    fn plain(&mut self, commands: &[Command]) {
        self.load_script(commands);
        self.record(&self.spelt(commands), commands.iter().cloned().map(What::One).map(Some).collect());
    }

    /// After an error the client cannot know which keys are watched. It then ends all watches, and its transaction runs without.
    fn watch(&mut self, keys: Keys) {
        let command = Command { words: ["WATCH".into()].into_iter().chain(each(keys).map(Word::Key)).collect(), inner: Vec::new() };
        let invoked = self.stage.now();
        match &self.record(&self.spelt(&[command]), vec![None])[..] {
            [reply] if *reply == Reply::ok() => self.watches.push(Watch { keys, invoked, completed: self.stage.now() }),
            [Reply::Error(text)] if told::outcome(text).is_none() && !told::is_refusal(text, self.stage.world) => {
                self.stage.report(Finding::new(Kind::Unexplained, "WATCH", text));
            }
            _ => {
                self.watches.clear();
                self.record(&["UNWATCH".args()], vec![None]);
            }
        }
    }

    /// After an event, the `guest` writes a watched key. So the write comes when the event may have taken the watch away.
    fn interlude(&mut self, guest: Option<&(usize, Command)>) {
        let watched = self.watches.iter().fold(0, |keys, watch| keys | watch.keys);
        let keys = guest.map_or(watched, |(_, write)| write.keys());
        if self.stage.interlude.offer(each(keys).map(|key| self.program.keys[key].clone()).collect())
            && let Some((weft_index, write)) = guest
        {
            let mut guest = Actor::new(self.stage, self.program, 0, *weft_index);
            guest.plain(std::slice::from_ref(write));
            self.requests.append(&mut guest.requests);
        }
    }

    fn pipeline(&mut self, requests: &[Piped], burst: usize) {
        let (mut sent, mut whats, mut transactions) = (Vec::new(), Vec::new(), Vec::new());
        for request in requests {
            let what = match request {
                Piped::One(command) => {
                    sent.push(command.clone());
                    What::One(command.clone())
                }
                Piped::Transaction(commands) => {
                    let (queued, exec) = split_exec(commands);
                    transactions.push(sent.len()..sent.len() + queued.len() + 2);
                    sent.extend([&[Command::of("MULTI")], queued, &[exec.cloned().unwrap_or_else(|| Command::of("EXEC"))]].concat());
                    What::Exec(commands.clone(), Vec::new())
                }
            };
            whats.resize(sent.len() - 1, None);
            whats.push(Some(what));
        }
        // This may lose the connection, and the watches with it.
        self.load_script(&sent);
        if let Some(What::Exec(_, watches)) = whats.iter_mut().flatten().find(|what| matches!(what, What::Exec(..))) {
            *watches = std::mem::take(&mut self.watches);
        }
        let replies = self.record_in_bursts(&self.spelt(&sent), whats, burst);
        let is_queued = |reply: &Reply| matches!(reply, Reply::Simple(text) if text == "OK" || text == "QUEUED");
        for places in transactions {
            if let Some([before @ .., Reply::Array(_)]) = replies.get(places)
                && !before.iter().all(is_queued)
            {
                self.stage.report(Finding::new(Kind::Unexplained, "EXEC succeeds after an error", format!("{before:?}")));
            }
        }
    }

    fn scan(&mut self, count: usize) {
        let (invoked, mut cursor, mut names) = (self.stage.now(), "0".to_owned(), Vec::new());
        let mut pages = 0;
        let reply = loop {
            let reply = self.record(&[format!("SCAN {cursor} COUNT {count}").args()], vec![None]).pop();
            let Some([next, Reply::Array(page)]) = reply.as_ref().and_then(Reply::items) else { break reply };
            names.extend(page.iter().cloned());
            cursor = next.text().unwrap_or_default();
            if cursor == "0" {
                break Some(Reply::Array(names));
            }
            pages += 1;
            if pages > PAGES_MAX {
                return self.stage.report(Finding::new(Kind::Late, "SCAN does not end", cursor));
            }
            self.stage.interlude.offer(Vec::new());
        };
        let (what, completed) = (What::List { is_scan: true }, self.stage.now());
        self.requests.push(Request { client: self.number, weft_index: self.weft_index, what, reply, invoked, completed });
    }

    fn load_script(&mut self, commands: &[Command]) {
        if commands.iter().any(|command| command.name().starts_with("EVALSHA")) {
            self.record(&[vec!["SCRIPT", "LOAD", GENERIC]], vec![None]);
        }
    }

    fn spelt(&self, commands: &[Command]) -> Vec<Vec<Vec<u8>>> {
        commands.iter().map(|command| command.spelt(&self.program.keys, |time| time)).collect()
    }

    /// Sends `commands` in one write, and returns the replies that arrive. Records a request for each command that has one in `whats`.
    fn record<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>], whats: Vec<Option<What>>) -> Vec<Reply> {
        self.record_in_bursts(commands, whats, usize::MAX)
    }

    fn record_in_bursts<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>], whats: Vec<Option<What>>, burst: usize) -> Vec<Reply> {
        self.connect();
        let Some(line) = &mut self.line else { return Vec::new() };
        let (weft_index, invoked) = (line.weft_index, self.stage.now());
        let replies = line.call_in_bursts(commands, burst);
        for (place, what) in whats.into_iter().enumerate().filter_map(|(place, what)| Some((place, what?))) {
            let (reply, completed) = replies.get(place).map_or((None, self.stage.now()), |(reply, time)| (Some(reply.clone()), *time));
            self.requests.push(Request { client: self.number, weft_index, what, reply, invoked, completed });
        }
        if replies.len() < commands.len() {
            (self.line, self.watches) = (None, Vec::new());
        }
        if replies.iter().any(|(reply, _)| is_fault(Some(reply))) {
            sleep(RETRY);
        }
        replies.into_iter().map(|(reply, _)| reply).collect()
    }
}

/// Far more pages than the shards have keys.
const PAGES_MAX: usize = 20_000;

fn is_fault(reply: Option<&Reply>) -> bool {
    reply.is_none_or(|reply| matches!(reply, Reply::Error(text) if told::outcome(text).is_some()))
}
