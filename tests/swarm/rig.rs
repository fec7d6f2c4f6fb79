//! The processes of a world, and the checks that look at them and not at replies.

mod parties;
mod proxies;
mod servers;

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::support::{PATIENCE, Reply, Server};
use crate::swarm::events::Saved;
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::world::World;
pub(crate) use parties::is_primary;
pub(crate) use proxies::{Proxies, time_outs};
pub(crate) use servers::{Servers, ask, covers, info, insist};

/// Everything that can break.
pub(crate) struct Rig<'a> {
    pub(crate) proxies: Proxies<'a>,
    pub(crate) servers: Servers<'a>,
    /// The backups of this round.
    pub(crate) backups: Vec<Saved>,
}

impl<'a> Rig<'a> {
    pub(crate) fn start(world: &'a World) -> Result<Self, Finding> {
        let servers = Servers::start(world);
        Ok(Self { proxies: Proxies::start(world, &servers)?, servers, backups: Vec::new() })
    }

    /// Waits until the wefts have released all locks. A participant has its lock set exactly while it has a lock.
    pub(crate) fn settle(&self) -> Result<(), Finding> {
        self.until_gone("locks", "__weft:*g", |name| name == "__weft:g" || name.ends_with("}g"))
    }

    /// Checks that the sweeper removes all of weft's keys but those that `docs/protocol.md` lets stay.
    ///
    /// Records must outlast every delay of a live coordinator. So one weft with short ages does this when the others have ended.
    pub(crate) fn sweep(&mut self) -> Result<(), Finding> {
        self.proxies.replace_by_sweeper()?;
        // The sweepers' turns stay at a shard with many keys, and so does the record index that names nothing else.
        let names_turns = |record_index: &str| {
            self.servers.shards.servers().iter().any(|server| server.client().call(&["SMEMBERS", record_index]) == Reply::array(["u"]))
        };
        let stays = |name: &str| ["l:loaded", "l:run", "__weft:m", "__weft:u", "}u"].iter().any(|end| name.ends_with(end));
        self.until_gone("weft's own keys", "__weft:*", |name| !stays(name) && !name.ends_with('r'))?;
        self.until_gone("weft's own keys", "__weft:*r", |name| !names_turns(name))
    }

    /// Waits until no shard has a key that matches `pattern` and `counts`. It waits as long as they become fewer.
    fn until_gone(&self, what: &str, pattern: &str, counts: impl Fn(&str) -> bool) -> Result<(), Finding> {
        let (mut since, mut fewest, mut pause) = (Instant::now(), usize::MAX, Duration::from_millis(5));
        loop {
            match self.servers.keys(pattern).iter().filter(|(_, name)| counts(&String::from_utf8_lossy(name))).count() {
                0 => return Ok(()),
                left if left < fewest => (since, fewest) = (Instant::now(), left),
                _ => {}
            }
            if since.elapsed() > 2 * PATIENCE {
                let left = self.servers.keys(pattern).into_iter().take(40);
                let mut lines: Vec<String> = left.map(|(shard, name)| self.describe(shard, &name)).collect();
                let replication = |server: &Server| ask(server.address(), &["INFO", "replication"]).and_then(|reply| reply.text());
                lines.extend(self.servers.shards.servers().iter().filter_map(replication));
                return Err(Finding::new(Kind::LeftOver, what, lines.join("\n")));
            }
            sleep(pause);
            pause = (2 * pause).min(Duration::from_millis(200));
        }
    }

    /// The key `name` at `shard`, and the start of its value if it is a string of database 0: a record begins with its state.
    fn describe(&self, shard: usize, name: &[u8]) -> String {
        let start = match ask(self.servers.shards.servers()[shard].address(), &[b"GETRANGE", name, b"0", b"120"][..]) {
            Some(Reply::Bulk(start)) => start,
            _ => Vec::new(),
        };
        format!("  {} at shard {shard} {}", name.escape_ascii(), start.escape_ascii())
    }
}
