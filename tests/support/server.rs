//! One Redis or Valkey server on a port of its own.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::ports::{Reservation, reserved_port};
use super::{Client, Clock, Flavor, PATIENCE, Process, Reply, eventually_some};

/// A server without persistence, in a temporary folder.
pub(crate) struct Server {
    /// `None` in a container.
    process: Option<Process>,
    flavor: Flavor,
    options: Vec<String>,
    clock: Option<Clock>,
    environment: Vec<(String, String)>,
    port: u16,
    /// Kept as long as the server may restart.
    _reservation: Option<Reservation>,
    folder: TempDir,
}

impl Server {
    /// Starts a server and waits until it answers. `options` are command-line options: `["--maxmemory", "1mb"]`.
    #[track_caller]
    pub(crate) fn start(flavor: Flavor, options: &[&str]) -> Self {
        Self::start_with(flavor, options, None)
    }

    /// Starts a server that uses `clock`.
    #[track_caller]
    pub(crate) fn start_with(flavor: Flavor, options: &[&str], clock: Option<Clock>) -> Self {
        super::admission::wait();
        let options: Vec<String> = options.iter().map(|&option| option.to_owned()).collect();
        for _ in 0..PORTS_TRIED {
            let ((port, reservation), folder) = (reserved_port(), tempfile::tempdir().unwrap());
            let environment: Vec<_> = clock.iter().flat_map(Clock::environment).collect();
            let process = Some(spawn(flavor, &options, &environment, port, folder.path()));
            let mut server = Self {
                process,
                flavor,
                options: options.clone(),
                clock: clock.clone(),
                environment,
                port,
                _reservation: Some(reservation),
                folder,
            };
            if server.comes_up() {
                return server;
            }
            let log = server.process().log();
            assert!(log.contains("Address already in use"), "{flavor:?} does not start:\n{log}");
        }
        panic!("{PORTS_TRIED} ports were taken by others");
    }

    /// The server of a container, which is published at `address` on loopback.
    pub(super) fn at(address: SocketAddr) -> Self {
        let (port, folder) = (address.port(), tempfile::tempdir().unwrap());
        Self {
            process: None,
            flavor: Flavor::main(),
            options: Vec::new(),
            clock: None,
            environment: Vec::new(),
            port,
            _reservation: None,
            folder,
        }
    }

    /// Its kind.
    pub(crate) fn flavor(&self) -> Flavor {
        self.flavor
    }

    /// The address that it listens on.
    pub(crate) fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }

    /// A direct connection, without weft.
    #[track_caller]
    pub(crate) fn client(&self) -> Client {
        Client::connect(self.address())
    }

    /// How often it has run `command`, also inside scripts.
    pub(crate) fn calls(&self, command: &str) -> usize {
        let (stats, start) = (self.client().call("INFO commandstats").text().unwrap(), format!("cmdstat_{command}:calls="));
        stats.lines().find_map(|line| line.strip_prefix(&start)?.split(',').next()?.parse().ok()).unwrap_or(0)
    }

    /// Lets this replica of a cluster begin a planned failover. A replica refuses that while it has no cluster bus link to its primary, and
    /// it opens that link anew after a late pong.
    #[track_caller]
    pub(crate) fn begin_failover(&self) {
        let mut client = self.client();
        let is_unlinked = |reply: &Reply| matches!(reply, Reply::Error(text) if text.contains("is down or failed"));
        let reply = eventually_some(PATIENCE, "the replica has a link to its primary", || {
            Some(client.call("CLUSTER FAILOVER")).filter(|reply| !is_unlinked(reply))
        });
        assert_eq!(reply, Reply::ok(), "reply to CLUSTER FAILOVER");
    }

    /// Writes a snapshot. A server refuses that during one in the background, such as weft's commands ask for.
    #[track_caller]
    pub(crate) fn save(&self) {
        let (mut client, busy) = (self.client(), Reply::Error("ERR Background save already in progress".into()));
        let reply =
            eventually_some(PATIENCE, "no other snapshot is under way", || Some(client.call("SAVE")).filter(|reply| *reply != busy));
        assert_eq!(reply, Reply::ok());
    }

    /// Deletes all keys but the layout, like a failover to a replica that is far behind. Without the layout, weft would not use it.
    #[track_caller]
    pub(crate) fn lose_keys(&self) {
        let script = "local layout = redis.call('GET', '__weft:m') redis.call('FLUSHALL') return redis.call('SET', '__weft:m', layout)";
        self.client().must_ok(&["EVAL", script, "0"]);
    }

    /// Stores the layout of `other`, so that weft takes it for a successor of that server.
    #[track_caller]
    pub(crate) fn copy_layout(&self, other: &Self) {
        let layout = other.client().call("GET __weft:m").text().expect("weft has stored a layout");
        self.client().must_ok(&["SET", "__weft:m", &layout]);
    }

    /// The clock that it uses, if that is not the machine's.
    pub(crate) fn clock(&self) -> Option<&Clock> {
        self.clock.as_ref()
    }

    /// Its process: `kill`, `pause`, `resume`, `signal`, `log`.
    pub(crate) fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("this test has started the server")
    }

    /// Changes an option now, and for every later start.
    #[track_caller]
    pub(crate) fn set_option(&mut self, name: &str, value: &str) {
        self.client().must_ok(&["CONFIG", "SET", name, value]);
        self.options.extend([format!("--{name}"), value.to_owned()]);
    }

    /// Sets variables of its environment for every later start.
    pub(crate) fn set_environment(&mut self, variables: impl IntoIterator<Item = (String, String)>) {
        self.environment.extend(variables);
    }

    /// Kills and restarts it on the same port. It keeps only what its options make it store.
    #[track_caller]
    pub(crate) fn restart(&mut self) {
        self.restart_with(&[]);
    }

    /// The same with `more` options, for this start only.
    #[track_caller]
    pub(crate) fn restart_with(&mut self, more: &[&str]) {
        self.respawn(more);
        assert!(self.comes_up(), "it does not start again:\n{}", self.process().log());
    }

    /// The same, but returns while it loads its data.
    #[track_caller]
    pub(crate) fn restart_loading(&mut self, more: &[&str]) {
        self.respawn(more);
        let is_loading = |mut client: Client| client.call("INFO persistence").text().is_some_and(|info| info.contains("\nloading:1"));
        super::eventually(PATIENCE, "the server loads", || Client::try_connect(self.address()).is_ok_and(is_loading));
    }

    fn respawn(&mut self, more: &[&str]) {
        self.process().kill();
        let options: Vec<String> = self.options.iter().cloned().chain(more.iter().map(|&option| option.to_owned())).collect();
        self.process = Some(spawn(self.flavor, &options, &self.environment, self.port, self.folder.path()));
    }

    /// Checks that it answers on a new connection.
    #[track_caller]
    pub(crate) fn must_answer(&self) {
        assert!(self.client().answers(), "{} does not answer", self.address());
    }

    fn comes_up(&mut self) -> bool {
        let address = self.address();
        // A server with a log file writes nothing to its output.
        let has_log_file = self.options.iter().any(|option| option == "--logfile");
        self.process().comes_up(address, if has_log_file { "" } else { "Ready to accept connections" })
    }
}

fn spawn(flavor: Flavor, options: &[String], environment: &[(String, String)], port: u16, folder: &Path) -> Process {
    let mut command = Command::new(flavor.program());
    command.args([
        "--port",
        &port.to_string(),
        "--bind",
        "127.0.0.1",
        "--save",
        "",
        "--appendonly",
        "no",
        "--repl-diskless-sync-delay",
        "0",
    ]);
    // A server would fill a histogram for each command that it runs for the first time.
    command.args(["--latency-tracking", "no", "--enable-debug-command", "yes"]).arg("--dir").arg(folder).args(options);
    command.envs(environment.iter().cloned());
    Process::start(&format!("{flavor:?} on port {port}"), command, folder.join("log"))
}

const PORTS_TRIED: usize = 5;
