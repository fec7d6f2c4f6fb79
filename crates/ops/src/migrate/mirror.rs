//! Keeps the standby of a migration equal to the side that serves.
//!
//! The standby is tracked from the start, and its replication stream is read from before a switch. So a switch only reverses the direction,
//! and needs no snapshot. What the standby reports is not the mover's work: a key
//! has expired or moved there, or a client has *bypassed* weft. Such keys are copied again before a switch, and no sooner, so that an
//! operator can look at them.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use weft_doctor::writers;
use weft_routing::slot_map::Mode;
use weft_shards::topology::layout::{Head, Layout};

use super::standby::Standby;
use crate::copier::{CHANGES_MAX, Code, Copier, Method, Room, Server, Servers, Successor, Tolerance};
use crate::fleet::switch::Copies;
use crate::job::{Lasting, Progress, say};

/// One attempt at that.
pub(super) struct Mirror<'a> {
    method: &'a Method<'a>,
    copier: Copier,
    pub(super) standby: Standby,
    /// While a switch is tried: the standby's streams.
    successor: Option<Successor>,
    /// What the standby has got.
    code: Code,
    /// The keys that have changed at the standby without the mover.
    touched: HashSet<Bytes>,
    /// How many expiries at the standby can explain no further change, and how many the other side had before the last switch.
    expired: u64,
    expired_before_switch: u64,
    /// How many commands of consumers the standby has run.
    consumed: u64,
    /// Notices when the standby evicts copies.
    room: Room,
    /// The bypasses that are not told yet, and some keys that they may be about.
    bypassed: u64,
    suspects: Vec<Bytes>,
}

/// Counts the copies of an earlier attempt whose keys are gone, and deletes them unless it `only_counts`. It leaves `serving` tracked if
/// there are any, as the copier needs it.
pub(super) async fn prune(serving: &mut Servers, standby: &mut Servers, progress: &Progress, only_counts: bool) -> Result<u64> {
    let (mut count, mut is_tracked) = (0, false);
    let gone = async |standby: &Servers, at, db, mut keys: Vec<Bytes>| {
        keys.retain(|key| standby.wants(at, key));
        if !keys.is_empty() && !std::mem::replace(&mut is_tracked, true) {
            serving.track().await?;
        }
        serving.listen().await?;
        let gone = serving.absent(db, keys).await?;
        count += gone.len() as u64;
        Ok(if only_counts { Vec::new() } else { gone })
    };
    standby.prune(progress, gone).await.map(|()| count)
}

impl<'a> Mirror<'a> {
    /// The standby is tracked, and has got `code` before.
    pub(super) async fn new(
        serving: Servers,
        mut standby: Standby,
        method: &'a Method<'a>,
        code: Code,
        tolerance: Tolerance,
    ) -> Result<Self> {
        let (expired, consumed) = (expired(&standby.servers), standby.consumed());
        let room = Room::new(&standby.servers, tolerance);
        standby.servers.hear().await?;
        let (copier, touched) = (Copier::new(serving, method).await?, std::mem::take(&mut standby.servers.changed));
        let (successor, expired_before_switch, bypassed, suspects) = Default::default();
        Ok(Self { method, copier, standby, successor, code, touched, expired, expired_before_switch, consumed, room, bypassed, suspects })
    }

    /// Copies every key once.
    pub(super) async fn copy_all(&mut self, progress: &Progress) -> Result<()> {
        self.copy_code().await?;
        self.copier.copy_all(&mut self.standby, progress).await?;
        for server in &mut self.standby.servers.all {
            self.copier.save(server).await?;
        }
        self.copy_changes().await?;
        self.standby.servers.look().await?;
        self.room.ensure_all_kept(&self.standby.servers)
    }

    /// See [`Copier::follow`].
    pub(super) async fn follow(&mut self) -> Result<(bool, Duration)> {
        self.successor = None;
        self.hear_standby().await?;
        if self.touched.len() > CHANGES_MAX {
            self.mend().await?;
        }
        self.copier.follow(&mut self.standby).await
    }

    /// Copies all changes from before this call.
    pub(super) async fn copy_changes(&mut self) -> Result<()> {
        self.copier.catch_up(&mut self.standby, Duration::MAX).await?;
        self.copier.source.ask_owners().await.map(drop)
    }

    pub(super) async fn copy_code(&mut self) -> Result<()> {
        let before = self.code.clone();
        self.code.read(&mut self.copier.source).await?;
        self.code.write(&before, &mut self.standby.servers).await
    }

    /// Goes on after a switch, as soon as no failover can take that back.
    pub(super) async fn reverse(&mut self) -> Result<()> {
        self.copier.reverse(&mut self.standby.servers, self.successor.take()).await?;
        self.expired = self.expired_before_switch;
        self.room.restart(&self.standby.servers);
        self.consumed = self.standby.consumed();
        let (serving, standby) = tokio::join!(self.copier.source.await_replicas(), self.standby.servers.await_replicas());
        serving.and(standby)?;
        self.copier.search(&mut self.standby).await
    }

    pub(super) fn has_bypasses(&self) -> bool {
        self.bypassed > 0
    }

    /// Prints the bypasses since the last call. Returns their number.
    pub(super) async fn tell_bypasses(&mut self) -> Result<u64> {
        if self.has_bypasses() {
            // Those that are absent have probably only expired.
            let absent = self.standby.servers.absent(0, self.suspects.clone()).await?;
            self.suspects.sort_by_key(|key| absent.contains(key));
            let shown = self.suspects.drain(..).take(self.bypassed.min(3) as usize);
            let keys = Vec::from_iter(shown.map(|key| format!("`{:.200}`", key.escape_ascii().to_string()))).join(", ");
            let keys = if keys.is_empty() { "the group of a stream" } else { &keys };
            let clients =
                self.standby.servers.each(async |_, server| server.text(&["CLIENT", "LIST", "TYPE", "normal"]).await).await?.concat();
            let from: String = writers(&clients).iter().take(5).map(|address| format!(", from {address}")).collect();
            say(&format!(
                "warning: a client has bypassed weft, and written to the side that does not serve: {keys}{from}. A switch discards that"
            ));
        }
        Ok(std::mem::take(&mut self.bypassed))
    }

    /// Trackers do not say who has changed a key. But if more have changed than have expired, a client has.
    async fn hear_standby(&mut self) -> Result<()> {
        self.standby.servers.look().await?;
        let before = expired(&self.standby.servers);
        self.standby.servers.hear().await?;
        self.room.ensure_all_kept(&self.standby.servers)?;
        let heard = std::mem::take(&mut self.standby.servers.changed);
        let after = expired(&self.standby.servers);
        let explained = after.saturating_sub(self.expired).min(heard.len() as u64);
        // An expiry explains one change. One that falls between the two looks may be heard now, or in the next round.
        self.expired = (self.expired + explained).max(before).min(after);
        let unexplained = heard.len() as u64 - explained;
        // A cluster reports the keys of a slot that moves.
        if unexplained > 0 && self.standby.servers.map.mode() == Mode::Static {
            self.bypassed += unexplained;
            self.suspects.extend(heard.iter().take(SUSPECTS_MAX - self.suspects.len()).cloned());
        }
        self.touched.extend(heard);
        self.standby.spread(&mut self.touched);
        if std::mem::replace(&mut self.consumed, self.standby.consumed()) != self.consumed {
            self.bypassed += 1;
            self.touched.extend(self.standby.grouped.iter().map(|(_, key)| key.clone()));
        }
        Ok(())
    }

    /// Has the next round copy the touched keys again.
    async fn mend(&mut self) -> Result<()> {
        self.forget_evicted().await?;
        self.copier.source.databases.extend(&self.standby.servers.databases);
        self.copier.copy_again(std::mem::take(&mut self.touched));
        Ok(())
    }

    /// Leaves out the touched keys that a full cache lacks. Copying them again would only evict others, without end.
    async fn forget_evicted(&mut self) -> Result<()> {
        let servers = &mut self.standby.servers;
        let memories = servers.all.iter().map(Server::memory);
        let is_full = Vec::from_iter(memories.map(|memory| memory.is_cache() && self.room.evictions(&memory) > 0));
        let mut absent = Vec::from_iter(self.touched.iter().filter(|key| servers.owner(key).is_ok_and(|at| is_full[at])).cloned());
        for db in servers.databases.clone() {
            absent = servers.absent(db, absent).await?;
        }
        for key in &absent {
            self.touched.remove(key);
        }
        Ok(())
    }

    /// After a switch, the changes and the counts of commands at the standby begin here.
    async fn pass_own_writes(&mut self) -> Result<()> {
        match &mut self.successor {
            Some(successor) => successor.begin(&mut self.standby.servers).await,
            None => self.standby.servers.look().await,
        }
    }

    async fn replicate(&mut self) -> Result<()> {
        let (serving, standby) = tokio::join!(self.copier.source.replicate(), self.standby.servers.replicate());
        serving.and(standby)
    }
}

impl Copies for Mirror<'_> {
    fn copier(&self) -> &Copier {
        &self.copier
    }

    async fn catch_up(&mut self, hold: Duration) -> Result<Option<Lasting>> {
        self.successor = Successor::new(&mut self.standby.servers, self.method).await?;
        self.copy_code().await?;
        self.replicate().await?;
        self.hear_standby().await?;
        self.mend().await?;
        let refusal = self.copier.catch_up(&mut self.standby, hold).await?;
        if refusal.is_none() && self.successor.is_some() {
            // After a long way to catch up this takes a while too, in which clients write more.
            self.pass_own_writes().await?;
            self.copier.follow(&mut self.standby).await?;
        }
        Ok(refusal)
    }

    async fn finish(&mut self, fenced: &Layout) -> Result<Option<u64>> {
        self.expired_before_switch = expired(&self.copier.source);
        self.hear_standby().await?;
        self.mend().await?;
        let is_exact = self.copier.finish(&mut self.standby).await?;
        self.copy_code().await?;
        let (serving, standby) =
            tokio::join!(ensure_current(&mut self.copier.source, fenced), ensure_current(&mut self.standby.servers, fenced));
        serving.and(standby)?;
        self.replicate().await?;
        self.pass_own_writes().await?;
        self.room.ensure_all_kept(&self.standby.servers)?;
        Ok(is_exact.then_some(0))
    }
}

/// Fails unless `servers` are still the primaries of their side, which have got the `fenced` layout.
async fn ensure_current(servers: &mut Servers, fenced: &Layout) -> Result<()> {
    if servers.map.mode() == Mode::Cluster {
        return servers.ask_owners().await.map(drop);
    }
    let has_layout = async |_, server: &mut Server| {
        server.select(0).await?;
        let head = Head::parse(server.text(&Head::READ).await?.as_bytes());
        ensure!(head.is_some_and(|head| head.epoch >= fenced.epoch), "the shard `{}` has another server", server.name);
        Ok(())
    };
    servers.each(has_layout).await.map(drop)
}

/// How many keys and fields `servers` have deleted by themselves.
fn expired(servers: &Servers) -> u64 {
    let names = ["expired_keys", "expired_subkeys", "expired_fields", "evicted_keys"];
    names.iter().map(|name| servers.sum(|server| server.number(name))).fold(0, u64::wrapping_add)
}

const SUSPECTS_MAX: usize = 1000;
