//! The proxy under test: the binary that cargo built, with a configuration of its own.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;

use rustix::process::Signal;
use tempfile::TempDir;

use super::ports::{Reservation, reserved_port};
use super::{Client, Clock, FaultProxy, Process, Server, Shards, timed};

/// A running proxy.
pub(crate) struct Weft {
    /// `None` in a container.
    process: Option<Process>,
    address: SocketAddr,
    setup: Setup,
    /// Kept as long as the proxy may restart.
    _reservation: Option<Reservation>,
    folder: TempDir,
}

impl Weft {
    /// Starts a proxy before `shards` with the default configuration.
    #[track_caller]
    pub(crate) fn start(shards: &Shards) -> Self {
        Self::setup(shards).start()
    }

    /// The setup of a proxy before `shards`, for changes to the defaults. Its time-outs, its lease and its thresholds are
    /// [long](timed), so a test shortens those that it examines.
    pub(crate) fn setup(shards: &Shards) -> Setup {
        Setup {
            program: binary(),
            topology: shards.topology(),
            settings: BTreeMap::new(),
            environment: timed::environment(),
            has_long_times: true,
            limit: None,
            also_listening_on: None,
            hosts: None,
            takes_over: false,
            passed: None,
        }
    }

    /// The address that it listens on.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// A client of it that speaks RESP2.
    #[track_caller]
    pub(crate) fn client(&self) -> Client {
        Client::connect(self.address)
    }

    /// A client of it that speaks RESP3.
    #[track_caller]
    pub(crate) fn client_resp3(&self) -> Client {
        Client::connect_resp3(self.address)
    }

    /// Writes its `proxy.yaml` again as `setup` says, for a reload.
    pub(crate) fn rewrite(&mut self, setup: Setup) {
        self.setup = setup;
        self.setup.write(self.address, self.folder.path());
    }

    /// The folder of its `proxy.yaml`.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Its process: `kill`, `pause`, `resume`, `signal`, `must_exit`, `log`.
    pub(crate) fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("this test has started the proxy")
    }

    /// Restarts it on the same port, after [`Process::kill`].
    #[track_caller]
    pub(crate) fn start_again(&mut self) {
        assert!(self.process().exit_status().is_some(), "it has not ended");
        self.process = Some(self.setup.spawn(self.address, self.folder.path()));
        assert!(self.comes_up(), "it does not start again:\n{}", self.process().log());
    }

    /// Starts another weft at its address, which takes over from this one. Returns the process that served before.
    pub(crate) fn hand_over_to(&mut self, setup: Setup) -> Process {
        self.setup = Setup { takes_over: true, ..setup };
        let successor = self.setup.spawn(self.address, self.folder.path());
        std::mem::replace(self.process(), successor)
    }

    /// Sends SIGTERM, and returns its exit status.
    #[track_caller]
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        self.process().signal(Signal::TERM);
        self.process().must_exit()
    }

    fn comes_up(&mut self) -> bool {
        let address = self.address;
        self.process().comes_up(address, READY)
    }
}

/// A proxy that has not started yet.
#[derive(Clone)]
pub(crate) struct Setup {
    program: PathBuf,
    topology: String,
    settings: BTreeMap<String, Vec<String>>,
    environment: Vec<(String, String)>,
    /// Whether [`timed::long_times`] replace the shipped defaults.
    has_long_times: bool,
    /// An option of `ulimit`, and its value.
    limit: Option<(char, u64)>,
    also_listening_on: Option<String>,
    hosts: Option<PathBuf>,
    takes_over: bool,
    passed: Option<Arc<OwnedFd>>,
}

impl Setup {
    /// With this value of `topology`, in one line or indented.
    pub(crate) fn before(self, topology: &str) -> Self {
        Self { topology: topology.to_owned(), ..self }
    }

    /// Uses another build of weft.
    pub(crate) fn of(self, program: PathBuf) -> Self {
        Self { program, ..self }
    }

    /// Sets a key of `proxy.yaml` by its path: `("transactions.lease_ms", 100)`. A later value replaces an earlier one.
    pub(crate) fn set(mut self, key: &str, value: impl ToString) -> Self {
        let (section, key) = key.split_once('.').unwrap_or(("", key));
        let lines = self.settings.entry(section.to_owned()).or_default();
        lines.retain(|line| line.split(':').next() != Some(key));
        lines.push(format!("{key}: {}", value.to_string()));
        self
    }

    /// Makes weft ask the cluster for its slot map only after a redirect.
    pub(crate) fn believing_its_map(mut self) -> Self {
        self.topology = self.topology.replace("seeds:", "refresh_interval_ms: 60000, seeds:");
        self
    }

    /// Tells weft that the cluster has `count` databases.
    pub(crate) fn with_databases(mut self, count: usize) -> Self {
        self.topology = self.topology.replace("seeds:", &format!("databases: {count}, seeds:"));
        self
    }

    /// Makes `seed` the only seed for a cluster's slot map.
    pub(crate) fn seeded_by(mut self, seed: SocketAddr) -> Self {
        self.topology = format!("{{cluster: {{seeds: [\"{seed}\"]}}}}");
        self
    }

    /// Adds `seed` as a seed for a cluster's slot map, and makes weft ask all seeds often.
    pub(crate) fn also_seeded_by(mut self, seed: SocketAddr) -> Self {
        self.topology = self.topology.replace("seeds: [", &format!("refresh_interval_ms: 100, seeds: [\"{seed}\", "));
        self
    }

    /// Makes every node of a cluster a seed, so that weft starts while one of them is down.
    pub(crate) fn seeded_by_all(mut self, shards: &Shards) -> Self {
        let named = |server: &Server| format!("\"{}\"", server.address());
        let all: Vec<String> = shards.servers().iter().map(named).collect();
        self.topology = self.topology.replace(&all[0], &all.join(", "));
        self
    }

    /// Reaches `server` through `proxy`. This works only for static shards, since the nodes of a cluster announce their own addresses.
    pub(crate) fn through(mut self, proxy: &FaultProxy, server: &Server) -> Self {
        self.topology = self.topology.replace(&server.address().to_string(), &proxy.address().to_string());
        self
    }

    /// Writes `named` for the address of `server`, which is a static shard: `address: "name:7001"` or `sentinel: {…}`.
    pub(crate) fn naming(mut self, server: &Server, named: &str) -> Self {
        self.topology = self.topology.replace(&format!("address: \"{}\"", server.address()), named);
        self
    }

    /// Lets it find names in the file `hosts`, which only this process sees in place of `/etc/hosts`.
    pub(crate) fn finding_names_in(self, hosts: &Path) -> Self {
        Self { hosts: Some(hosts.to_owned()), ..self }
    }

    /// Reaches `shards` on other ports of theirs.
    pub(crate) fn on_ports(mut self, shards: &Shards, ports: &[u16]) -> Self {
        for (server, port) in shards.servers().iter().zip(ports) {
            let other = SocketAddr::new(server.address().ip(), *port);
            self.topology = self.topology.replace(&server.address().to_string(), &other.to_string());
        }
        self
    }

    /// Listens on `endpoint` too, as `proxy.yaml` spells it.
    pub(crate) fn also_listening_on(self, endpoint: &str) -> Self {
        Self { also_listening_on: Some(endpoint.to_owned()), ..self }
    }

    /// Passes it a listening socket, as systemd does. It listens there only if `listen` says so, too.
    pub(crate) fn passing(self, socket: impl Into<OwnedFd>) -> Self {
        Self { passed: Some(Arc::new(socket.into())), ..self }
    }

    /// Sets a variable of its environment: `("WEFT_FAILPOINT", "…")`.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Gives it the thresholds, the time-outs and the lease of production.
    pub(crate) fn with_shipped_times(mut self) -> Self {
        self.has_long_times = false;
        self.environment.retain(|(name, _)| name != timed::VARIABLE);
        self
    }

    /// Limits its private memory to `bytes`; an allocation beyond that fails.
    pub(crate) fn within(mut self, bytes: u64) -> Self {
        self.limit = Some(('d', bytes / 1024));
        self
    }

    /// Lets it open only `count` descriptors.
    pub(crate) fn with_descriptors(self, count: u64) -> Self {
        Self { limit: Some(('n', count)), ..self }
    }

    /// Makes it use `clock`.
    pub(crate) fn by(mut self, clock: &Clock) -> Self {
        self.environment.extend(clock.environment());
        self
    }

    /// Starts it and waits until it answers a PING.
    #[track_caller]
    pub(crate) fn start(self) -> Weft {
        for _ in 0..PORTS_TRIED {
            let mut weft = self.clone().begin();
            if weft.comes_up() {
                return weft;
            }
            let log = weft.process().log();
            assert!(log.contains("in use"), "weft does not start:\n{log}");
        }
        panic!("{PORTS_TRIED} ports were taken by others");
    }

    /// Starts it without waiting for an answer, for a proxy that has a reason not to serve.
    pub(crate) fn begin(self) -> Weft {
        let ((port, reservation), folder) = (reserved_port(), tempfile::tempdir().unwrap());
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let process = self.spawn(address, folder.path());
        Weft { process: Some(process), address, setup: self, _reservation: Some(reservation), folder }
    }

    /// The proxy of a container, which serves at `address` already.
    pub(super) fn running_at(self, address: SocketAddr) -> Weft {
        Weft { process: None, address, setup: self, _reservation: None, folder: tempfile::tempdir().unwrap() }
    }

    /// Replaces `proxy.yaml` in one step, because a weft may be reading it. Returns its path.
    fn write(&self, address: SocketAddr, folder: &Path) -> PathBuf {
        let draft = folder.join("proxy.yaml.new");
        let path = folder.join("proxy.yaml");
        std::fs::write(&draft, self.yaml(address)).unwrap();
        std::fs::rename(draft, &path).unwrap();
        path
    }

    fn spawn(&self, address: SocketAddr, folder: &Path) -> Process {
        let path = self.write(address, folder);
        let mut stdin = Stdio::null();
        let mut command = match (self.limit, &self.hosts) {
            _ if let Some(socket) = &self.passed => {
                stdin = socket.try_clone().unwrap().into();
                let mut shell = Command::new("sh");
                shell.args(["-c", "LISTEN_FDS=1 LISTEN_PID=$$ exec \"$0\" \"$@\" 3<&0 </dev/null"]).arg(&self.program);
                shell
            }
            (None, None) => Command::new(&self.program),
            (limit, Some(hosts)) => {
                let limit = limit.map(|(option, value)| format!("ulimit -{option} {value} && ")).unwrap_or_default();
                let mut shell = Command::new("unshare");
                shell.args(["--user", "--map-root-user", "--mount", "sh", "-c"]);
                shell.arg(format!("{limit}mount --bind \"$0\" /etc/hosts && exec \"$@\""));
                shell.arg(hosts).arg(&self.program);
                shell
            }
            (Some((option, value)), None) => {
                let mut shell = Command::new("sh");
                shell.args(["-c", &format!("ulimit -{option} {value} && exec \"$0\" \"$@\"")]).arg(&self.program);
                shell
            }
        };
        without_test_variables(&mut command);
        command.arg("--config").arg(path).args(self.takes_over.then_some("--take-over")).envs(self.environment.iter().cloned());
        Process::start_with(&format!("weft on {address}"), command, stdin, folder.join("log"))
    }

    /// The test's settings, and the long times that it has not set itself. Early releases do not know all of these.
    fn all_settings(&self) -> BTreeMap<String, Vec<String>> {
        let mut setup = self.clone();
        if self.has_long_times && self.program == binary() {
            for (key, millis) in timed::long_times(|key| self.has_set(key)) {
                setup = setup.set(key, millis);
            }
        }
        setup.settings
    }

    /// Whether the test has set `key`, or its whole section.
    fn has_set(&self, key: &str) -> bool {
        let has = |section, key| self.settings.get(section).into_iter().flatten().any(|line| line.split(':').next() == Some(key));
        let (section, key) = key.split_once('.').expect("a key of a section");
        has(section, key) || has("", section)
    }

    fn yaml(&self, address: SocketAddr) -> String {
        let also = self.also_listening_on.iter().map(|endpoint| format!(", {endpoint}")).collect::<String>();
        let mut yaml = match &also[..] {
            "" => format!("listen: \"{address}\"\n"),
            also => format!("listen: [\"{address}\"{also}]\n"),
        };
        yaml.push_str(&format!("topology: {}\n", self.topology));
        let top = self.settings.get("").map_or(&[][..], Vec::as_slice);
        if !top.iter().any(|line| line.starts_with("workers:")) {
            // The fewest workers between which clients can differ.
            yaml.push_str("workers: 2\n");
        }
        if !top.iter().any(|line| line.starts_with("spread:")) {
            // Otherwise the few clients of a test would all be on one worker.
            yaml.push_str("spread: even\n");
        }
        for (section, lines) in &self.all_settings() {
            match section.as_str() {
                "" => yaml.extend(lines.iter().map(|line| format!("{line}\n"))),
                section => yaml.push_str(&format!("{section}: {{{}}}\n", lines.join(", "))),
            }
        }
        yaml
    }
}

/// The program under test. `WEFT_PROGRAM` names another build, to see that the test of a bug fails on it.
pub(crate) fn binary() -> PathBuf {
    std::env::var_os("WEFT_PROGRAM").map_or_else(|| env!("CARGO_BIN_EXE_weft").into(), PathBuf::from)
}

/// What weft logs when it has its sockets and its shards.
const READY: &str = "serving";

const PORTS_TRIED: usize = 5;

/// The program of a release, which `make versions` builds.
pub(crate) fn earlier() -> PathBuf {
    std::env::var_os("WEFT_EARLIER").expect("WEFT_EARLIER names the earlier program").into()
}

/// Keeps weft from inheriting the variables of the test run itself, such as `WEFT_PROGRAM`. It would warn about each.
pub(crate) fn without_test_variables(command: &mut Command) -> &mut Command {
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("WEFT_") && !weft_settings::config::variables::TEST_SWITCHES.contains(&name.as_str()) {
            command.env_remove(name);
        }
    }
    command
}
