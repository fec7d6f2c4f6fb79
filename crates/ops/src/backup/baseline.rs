//! What the primaries had when an attempt began. A backup goes on at another server, or a restarted one, only if that shows that it has
//! all of it. Otherwise it would save what is left, and call that whole.
//!
//! | the next server has | as after |
//! |---|---|
//! | the *mark* that the attempt has written | any restart or failover that loses nothing |
//! | the former one's replication stream up to that moment | a failover |
//! | an append-only file that is no shorter | a crash |
//! | loaded as many keys as the former one had, all of them saved | a crash while nobody wrote |
//!
//! The mark may be missing because a server refuses writes, or because a sweeper has deleted it at a shard with few keys.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::timeout;
use weft_redis::resp::Request;
use weft_routing::slot_map::Mode;
use weft_txn::{Participant, internal_keys};

use crate::copier::{Server, Servers};
use crate::job::{Lasting, counted};

/// The primaries that had keys of clients.
pub(super) struct Baseline(Vec<Primary>);

/// One of them, by its INFO.
struct Primary {
    /// Its first participant, which has the mark.
    at: Participant,
    /// Its time of day. A later backup writes a higher one.
    mark: u64,
    run: String,
    replication_id: String,
    offset: u64,
    aof_bytes: Option<u64>,
    keys: u64,
    is_saved: bool,
}

impl Baseline {
    /// Marks `servers`. That uses their connections up, because a write does not return while an operator has paused them.
    pub(super) async fn take(mut servers: Servers) -> Self {
        let mut primaries = Vec::new();
        for (position, at) in servers.participants(0) {
            let primary = Primary::of(&servers.all[position], at);
            if !matches!(servers.find_data(position).await, Ok(None)) {
                primaries.push(primary);
            }
        }
        let this = Self(primaries);
        this.write_marks(servers, "set").await;
        this
    }

    /// Deletes the marks at `servers`.
    pub(super) async fn clear(&self, servers: Servers) {
        self.write_marks(servers, "clear").await;
    }

    /// Fails for good if one of `servers` may lack what its predecessor had.
    pub(super) async fn ensure_kept(&self, servers: &mut Servers) -> Result<()> {
        for former in &self.0 {
            let lives = servers.all.iter().any(|server| server.field("run_id") == former.run);
            let Some(position) = former.position(servers).filter(|_| !lives) else { continue };
            let question = Request::new(&[&b"HGET"[..], &internal_keys::turns(&former.at), b"backup"]);
            let mark = match servers.ask(0, vec![(position, vec![question])]).await {
                Err(error) if error.is::<Lasting>() => None,
                replies => replies?[0][0].text().and_then(|mark| str::from_utf8(mark).ok()?.parse().ok()),
            };
            // It may have been loading at the first look.
            let server = &mut servers.all[position];
            server.look().await?;
            ensure!(mark >= Some(former.mark) || former.lives_on_in(server), former.loss(server));
        }
        Ok(())
    }

    async fn write_marks(&self, mut servers: Servers, verb: &str) {
        let marks = Vec::from_iter(self.0.iter().map(|primary| (primary.position(&servers), primary)));
        let write = async |position, server: &mut Server| {
            for (_, Primary { at, mark, .. }) in marks.iter().filter(|(other, _)| *other == Some(position)) {
                let (turns, record_index, mark) = (internal_keys::turns(at), internal_keys::record_index(at), mark.to_string());
                server.select(0).await?;
                server.call(&[b"EVAL", MARK.as_bytes(), b"2", &turns, &record_index, verb.as_bytes(), mark.as_bytes()]).await?;
            }
            Ok(())
        };
        // A server that takes no writes needs its backup most.
        let _ = timeout(WRITE_MAX, servers.each(write)).await;
    }
}

impl Primary {
    fn of(server: &Server, at: Participant) -> Self {
        Self {
            at,
            mark: server.number("server_time_usec"),
            run: server.field("run_id").to_owned(),
            replication_id: server.field("master_replid").to_owned(),
            offset: server.number("master_repl_offset"),
            aof_bytes: server.field("aof_current_size").parse().ok(),
            keys: server.size(),
            is_saved: server.field("rdb_changes_since_last_save") == "0",
        }
    }

    /// Which of `servers` has its place. None has after a switch that has taken its keys elsewhere.
    fn position(&self, servers: &Servers) -> Option<usize> {
        match (&self.at, servers.map.mode()) {
            (Participant::Shard { name, .. }, Mode::Static) => servers.position(servers.map.shard_named(name)).ok(),
            (Participant::Slot(..), Mode::Cluster) => servers.owner(&internal_keys::turns(&self.at)).ok(),
            _ => None,
        }
    }

    fn lives_on_in(&self, next: &Server) -> bool {
        if next.field("master_replid2") == self.replication_id && next.number("second_repl_offset") > self.offset {
            return true;
        }
        let loaded = next.number("rdb_last_load_keys_loaded").saturating_add(next.number("rdb_last_load_keys_expired"));
        let has_file = self.aof_bytes.map_or(self.is_saved && loaded == self.keys, |bytes| next.number("aof_current_size") >= bytes);
        // The files of a former replica are its own, and cannot be compared.
        has_file && next.number("total_net_repl_input_bytes") == 0
    }

    fn loss(&self, next: &Server) -> Lasting {
        Lasting(format!(
            "`{}` has restarted or failed over, and may have lost data: it had {}, and has {}. Another run saves the shards as they are",
            next.name,
            counted(self.keys, "key", "keys"),
            next.size()
        ))
    }
}

const MARK: &str = include_str!("mark.lua");

const WRITE_MAX: Duration = Duration::from_secs(1);
