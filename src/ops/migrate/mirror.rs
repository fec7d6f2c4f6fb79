//! Keeps the standby of a migration equal to the side that serves.
//!
//! Both sides are tracked from the start, so a switch only reverses the direction. What the standby reports is not the mover's work: a key
//! has expired or moved there, or a client has *bypassed* weft. Such keys are copied again before a switch, and no sooner, so that an
//! operator can look at them.

use std::collections::HashSet;

use anyhow::{Result, ensure};
use bytes::Bytes;

use crate::doctor::writers;
use crate::ops::copier::{CHANGES_MAX, Code, Copier, Server, Servers};
use crate::ops::fleet::switch::Copies;
use crate::ops::job::{Lasting, Progress, say};
use crate::topology::Mode;
use crate::topology::layout::{Head, Layout};

/// One attempt at that.
pub(super) struct Mirror {
    copier: Copier,
    standby: Servers,
    /// What the standby has got.
    code: Code,
    /// The keys that have changed at the standby without the mover.
    touched: HashSet<Bytes>,
    /// How many keys had expired at the standby before it was heard last, and at the other side before the last switch.
    expired: u64,
    expired_before_switch: u64,
    /// How many commands of consumers the standby has run.
    consumed: u64,
    /// How many keys the standby may have evicted; `None` for any number.
    evicted: Option<u64>,
    /// The bypasses that are not told yet, and some keys that they may be about.
    bypassed: u64,
    suspects: Vec<Bytes>,
}

impl Mirror {
    /// The standby has got `code` before.
    pub(super) async fn new(serving: Servers, mut standby: Servers, code: Code, may_evict: bool) -> Result<Self> {
        let (expired, consumed, evicted) = (expired(&standby), consumed(&standby), (!may_evict).then(|| evicted(&standby)));
        standby.track().await?;
        let (copier, (touched, suspects)) = (Copier::new(serving).await?, Default::default());
        Ok(Self { copier, standby, code, touched, expired, expired_before_switch: 0, consumed, evicted, bypassed: 0, suspects })
    }

    /// Counts the copies of an earlier attempt whose keys are gone, and deletes them unless it `only_counts`.
    pub(super) async fn prune(&mut self, progress: &Progress, only_counts: bool) -> Result<u64> {
        let (source, mut count) = (&mut self.copier.source, 0);
        let gone = async |standby: &Servers, at, db, mut keys: Vec<Bytes>| {
            keys.retain(|key| standby.wants(at, key));
            source.listen().await?;
            let gone = source.absent(db, keys).await?;
            count += gone.len() as u64;
            Ok(if only_counts { Vec::new() } else { gone })
        };
        self.standby.prune(progress, gone).await.map(|()| count)
    }

    /// Copies every key once.
    pub(super) async fn copy_all(&mut self, progress: &Progress) -> Result<()> {
        self.copy_code().await?;
        self.copier.copy_all(&mut self.standby, progress).await?;
        for server in &mut self.standby.all {
            self.copier.save(server).await?;
        }
        self.copy_changes().await
    }

    /// Copies the changes that need no search.
    pub(super) async fn follow(&mut self) -> Result<()> {
        self.hear_standby().await?;
        if self.touched.len() > CHANGES_MAX {
            self.mend();
        }
        self.copier.finish(&mut self.standby).await.map(drop)
    }

    /// Copies all changes from before this call.
    pub(super) async fn copy_changes(&mut self) -> Result<()> {
        self.copier.catch_up(&mut self.standby).await?;
        self.copier.source.ask_owners().await.map(drop)
    }

    pub(super) async fn copy_code(&mut self) -> Result<()> {
        let before = self.code.clone();
        self.code.read(&mut self.copier.source).await?;
        self.code.write(&before, &mut self.standby).await
    }

    /// Goes on after a switch, as soon as no failover can take that back.
    pub(super) async fn reverse(&mut self) -> Result<()> {
        self.copier.reverse(&mut self.standby);
        (self.expired, self.evicted) = (self.expired_before_switch, self.evicted.map(|_| evicted(&self.standby)));
        self.consumed = consumed(&self.standby);
        let (serving, standby) = tokio::join!(self.copier.source.await_replicas(), self.standby.await_replicas());
        serving.and(standby)
    }

    pub(super) fn has_bypasses(&self) -> bool {
        self.bypassed > 0
    }

    /// Prints the bypasses since the last call. Returns their number.
    pub(super) async fn tell_bypasses(&mut self) -> Result<u64> {
        if self.has_bypasses() {
            // Those that are absent have probably only expired.
            let absent = self.standby.absent(0, self.suspects.clone()).await?;
            self.suspects.sort_by_key(|key| absent.contains(key));
            let shown = self.suspects.drain(..).take(self.bypassed.min(3) as usize);
            let keys = Vec::from_iter(shown.map(|key| format!("`{:.200}`", key.escape_ascii().to_string()))).join(", ");
            let keys = if keys.is_empty() { "the group of a stream" } else { &keys };
            let clients = self.standby.each(async |_, server| server.text(&["CLIENT", "LIST", "TYPE", "normal"]).await).await?.concat();
            let from: String = writers(&clients).iter().take(5).map(|address| format!(", from {address}")).collect();
            say(&format!("warning: a client has written past weft, where wefts do not work now: {keys}{from}. A switch discards that"));
        }
        Ok(std::mem::take(&mut self.bypassed))
    }

    /// Trackers do not say who has changed a key. But if more have changed than have expired, a client has.
    async fn hear_standby(&mut self) -> Result<()> {
        self.standby.look().await?;
        let before = std::mem::replace(&mut self.expired, expired(&self.standby));
        self.standby.hear().await?;
        let full = || Lasting("the servers that get the copies have evicted keys; give them memory, or pass --accept room".into());
        ensure!(self.evicted.is_none_or(|count| count == evicted(&self.standby)), full());
        let heard = std::mem::take(&mut self.standby.changed);
        let unexplained = (heard.len() as u64).saturating_sub(expired(&self.standby).saturating_sub(before));
        // A cluster reports the keys of a slot that moves.
        if unexplained > 0 && self.standby.map.mode() == Mode::Static {
            self.bypassed += unexplained;
            self.suspects.extend(heard.iter().take(SUSPECTS_MAX - self.suspects.len()).cloned());
        }
        self.touched.extend(heard);
        if std::mem::replace(&mut self.consumed, consumed(&self.standby)) != self.consumed {
            self.bypassed += 1;
            self.touched.extend(self.copier.grouped_streams().cloned());
        }
        Ok(())
    }

    /// Has the next round copy the touched keys again.
    fn mend(&mut self) {
        self.copier.source.changed.extend(self.touched.drain());
        self.copier.source.databases.extend(&self.standby.databases);
    }

    async fn replicate(&mut self) -> Result<()> {
        let (serving, standby) = tokio::join!(self.copier.source.replicate(), self.standby.replicate());
        serving.and(standby)
    }
}

impl Copies for Mirror {
    fn copier(&self) -> &Copier {
        &self.copier
    }

    async fn catch_up(&mut self) -> Result<()> {
        self.copy_code().await?;
        self.replicate().await?;
        self.hear_standby().await?;
        self.mend();
        self.copier.catch_up(&mut self.standby).await
    }

    async fn finish(&mut self, fenced: &Layout) -> Result<Option<u64>> {
        self.expired_before_switch = expired(&self.copier.source);
        self.hear_standby().await?;
        self.mend();
        let is_exact = self.copier.finish(&mut self.standby).await?;
        self.copy_code().await?;
        let (serving, standby) = tokio::join!(ensure_current(&mut self.copier.source, fenced), ensure_current(&mut self.standby, fenced));
        serving.and(standby)?;
        self.replicate().await?;
        // The counts of commands that follow the switch begin here.
        self.standby.look().await?;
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

/// Trackers do not hear of these, and the copier sends none.
fn consumed(servers: &Servers) -> u64 {
    servers.sum(|server| server.calls(&["xreadgroup", "xack", "xnack", "xautoclaim"]))
}

fn evicted(servers: &Servers) -> u64 {
    servers.sum(|server| server.number("evicted_keys"))
}

const SUSPECTS_MAX: usize = 1000;
