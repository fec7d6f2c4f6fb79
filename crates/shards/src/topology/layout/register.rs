//! What this process knows of the [layout], and whether each server is the shard that the file takes it for.
//!
//! A file agrees with a layout that was never resharded if it gives each server the same keys. After a reshard the file only says where the
//! servers are. So a proxy that restarts with the file of before serves. It must not list a shard that the layout has never had.
//! The exception is a single server, which `--upstream` cannot name: a proxy takes over the name that the first change has stored for it.

mod copies;
mod foreign;
mod inquest;
mod layout_source;
pub(in crate::topology) mod rules;
pub(in crate::topology) mod sides;
pub(in crate::topology) mod strays;
mod vetting;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures::future::join;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, RedisResult};
use tokio::sync::watch;
use weft_redis::slot::Slot;
use weft_settings::config::{StaticConfig, StaticShard, UpstreamConfig};
use weft_settings::ring::Char;

use self::copies::Provenance;
use self::layout_source::Testimony;
use self::vetting::Vetting;
use super::register::sides::Look;
use crate::topology::facts::{Disagreement, Unfit};
use crate::topology::inquiry::AskError;
use crate::topology::layout::{self, CLUSTER, Head, KEY, Layout, Member, SEAL, STORE, STORE_WITH_RULES, Stamp, key_in, ranges_text};
use crate::topology::proxy_id::ProxyId;

/// The newest layout that this process has seen, and the newest that it obeys.
#[derive(Debug)]
pub struct Register {
    /// The static shards of this process's file; none if that names a cluster.
    pub file: StaticConfig,
    pub(in crate::topology) upstream: UpstreamConfig,
    pub(in crate::topology) known: watch::Sender<Arc<Layout>>,
    /// No command runs that was routed by an older layout, or that the layout of this epoch forbids.
    pub(in crate::topology) obeyed: watch::Sender<u64>,
    testimony: Mutex<Testimony>,
    provenance: Mutex<Provenance>,
    /// Whether the process may write the layout to servers that lack it.
    spreads: AtomicBool,
    /// Whether a server has shown a layout without affinity rules.
    lacks_rules: AtomicBool,
    /// The shards that have not been seen ready for a first layout. It is empty too once any shard has confirmed the known layout.
    unconfirmed: Mutex<HashSet<String>>,
    vetting: Mutex<Vetting>,
    /// For the tasks that it begins.
    this: Weak<Self>,
    /// How often a new look at a cluster's layout was asked for, and the last look at each keeper that has a scout.
    pub(in crate::topology) looks_asked: watch::Sender<u64>,
    pub(in crate::topology) looks: watch::Sender<HashMap<String, Look>>,
    /// The digest of the file's affinity rules.
    pub rules: u64,
    name: String,
    /// The ID in that name.
    pub proxy_id: ProxyId,
}

impl Register {
    /// How the names of proxies begin that follow the layout.
    pub const NAME_PREFIX: &str = "weft-v2r";

    /// Ends the name with which a proxy reports, while it does not reach the standby of a migration.
    pub const UNREADY: &str = "-unready";

    pub(in crate::topology) fn new(file: &StaticConfig, upstream: &UpstreamConfig) -> Arc<Self> {
        let rules = layout::rules_digest(&file.affinity);
        let listed = file.shards.iter().map(|shard| shard.name.as_str()).chain(file.shards.is_empty().then_some(CLUSTER));
        let proxy_id = upstream.proxy_id.map_or_else(ProxyId::random, ProxyId);
        Arc::new_cyclic(|this| Self {
            file: file.clone(),
            upstream: upstream.clone(),
            known: watch::Sender::new(Arc::new(Layout::of(file))),
            obeyed: watch::Sender::new(0),
            testimony: Mutex::default(),
            provenance: Mutex::default(),
            spreads: AtomicBool::new(false),
            lacks_rules: AtomicBool::new(false),
            unconfirmed: Mutex::new(listed.map(str::to_owned).collect()),
            vetting: Mutex::default(),
            this: Weak::clone(this),
            looks_asked: watch::Sender::default(),
            looks: watch::Sender::default(),
            rules,
            name: format!("{}{proxy_id}-{rules:x}", Self::NAME_PREFIX),
            proxy_id,
        })
    }

    /// The name of this process's connections: `weft-v2r<proxy ID>-<digest of the affinity rules>`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The newest layout that this process has seen.
    pub fn layout(&self) -> Arc<Layout> {
        Arc::clone(&self.known.borrow())
    }

    /// Returns when this process obeys `epoch`.
    pub async fn obeys(&self, epoch: u64) {
        // `self` holds the sender.
        let _ = self.obeyed.subscribe().wait_for(|obeyed| *obeyed >= epoch).await;
    }

    /// How to reach `member`.
    pub fn shard(&self, member: &Member) -> StaticShard {
        let stored = member.location().shard(&member.name, &self.file);
        self.file.shards.iter().find(|shard| shard.name == member.name).cloned().unwrap_or(stored)
    }

    /// Lets this process write to the servers that lack the layout or their stamp.
    pub(in crate::topology) fn begin_spreading(&self) {
        self.spreads.store(true, Ordering::Relaxed);
        self.provenance().read.clear();
    }

    /// Whether a new connection to `shard` may be used, whose server has a layout that begins with `stored`.
    pub fn admits(&self, shard: &str, stored: &[u8]) -> bool {
        let (head, obeyed) = (Head::parse(stored), *self.obeyed.borrow());
        let is_obeyed = |head: Head| head.fence <= obeyed && fits(&self.layout(), shard, head) && self.has_rules_for(head, obeyed);
        let is_shard = if stored.is_empty() { self.is_vetted(shard) } else { !self.is_sealed(stored) && head.is_some_and(is_obeyed) };
        is_shard && self.testimony().suffices(head.is_some_and(|head| head.may_migrate), obeyed)
    }

    /// Makes sure that the keys are where the layout has them.
    ///
    /// # Errors
    /// It has a migration, which may have switched without the knowledge of any server that has answered.
    pub fn ensure_layout_source(&self) -> anyhow::Result<()> {
        let layout = self.layout();
        let Some(migration) = layout.migration.as_ref().filter(|_| !self.testimony().has_layout_source()) else {
            return Ok(());
        };
        anyhow::bail!(
            "not all servers of the migration answer. Those that do have restarted, and may have forgotten a switch to {}. \
             If that side is lost for good, run `weft migrate {} --accept deletions`",
            migration.standby.text(),
            if migration.is_switched { "--finish" } else { "--cancel" }
        )
    }

    /// Notes that the server of `shard`, whose run ID is `run`, has no newer layout than this process.
    fn hear(&self, shard: &str, run: &str) {
        // The layout is read under the lock, so that the testimony meets layouts in their order.
        let mut testimony = self.testimony();
        testimony.hear(shard, run, &self.layout(), self.is_confirmed());
    }

    fn is_sealed(&self, stored: &[u8]) -> bool {
        stored.starts_with(SEAL.as_bytes()) && !self.upstream.passes_seal
    }

    /// Compares layouts with the server of `shard`, whose run ID is `run`. The side with the older one gets the newer one.
    ///
    /// A server that refuses to tell is taken for what the file says. It may be loading its data, or running a script.
    ///
    /// # Errors
    /// It does not answer, has a layout that this process cannot follow, or lacks one and must not serve.
    pub async fn compare(&self, shard: &str, run: &str, server: &mut MultiplexedConnection) -> Result<(), AskError> {
        let is_first = !self.provenance().read.contains(shard);
        let range = if is_first { &["0", "-1"] } else { &Head::READ[2..] };
        let stored: Vec<u8> = match query(shard, redis::cmd(Head::READ[0]).arg(key(shard)).arg(range), server).await {
            Err(error) if error.code().is_some() && shard != CLUSTER => return Ok(()),
            stored => stored?,
        };
        if self.is_sealed(&stored) {
            return Err(Unfit::Sealed.into());
        }
        if is_first {
            self.ensure_original(shard, &stored, server, false).await?;
            self.ensure_one_deployment(shard, &stored).await?;
            // The head does not show the `hash_char`.
            if Layout::parse(&stored).is_some_and(|theirs| theirs.with_char_of(&self.file).is_err()) {
                return self.learn(shard, &stored, server).await;
            }
            self.provenance().read.insert(shard.to_owned());
        }
        let head = Head::parse(&stored);
        if head.is_some_and(|head| head.rules.is_none() && head.member != Head::REMOVED) {
            self.note_missing_rules();
        }
        let known = self.layout();
        if stored.is_empty() {
            if !self.vet(shard, run, server).await? {
                return Ok(());
            }
        } else if let Some(head) = head
            && head.epoch <= known.epoch
            && fits(&known, shard, head)
            && self.has_rules_for(head, known.epoch)
        {
            self.confirm(shard, head.member, run);
        } else {
            let stored: Option<Vec<u8>> = query(shard, redis::cmd("GET").arg(key(shard)), server).await?;
            let Some(stored) = stored else { return Ok(()) };
            return self.learn(shard, &stored, server).await.map(|()| self.hear(shard, run));
        }
        self.hear(shard, run);
        let is_behind = head.is_none_or(|head| head.epoch < known.epoch);
        let lacks_stamp = is_first
            && self.stamp(shard, &known).is_some_and(|stamp| Stamp::parse(&stored).is_none_or(|old| !old.location.is(&stamp.location)));
        let due = match () {
            () if is_behind => Some(Layout::clone(&known)),
            // A stamp neither records rules nor drops them.
            () if lacks_stamp => {
                let theirs = Layout::parse(&stored).and_then(|theirs| theirs.with_char_of(&self.file).ok());
                theirs.filter(|theirs| theirs.or_rules(&self.file.affinity) == known.or_rules(&self.file.affinity))
            }
            () => None,
        };
        if let Some(due) = due
            && self.spreads.load(Ordering::Relaxed)
            && self.is_confirmed()
            && !self.is_renamed(shard, &known)
            && (head.is_some() || self.may_give_layout(shard, &known).await)
        {
            match self.store(shard, known.epoch - u64::from(is_behind), &due, server).await {
                Ok(_) | Err(AskError::Redis(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if known.member(shard).is_some_and(|member| known.is_vacant(member)) {
            // The next look tries again.
            let _ = self.close_vacancies().await;
        }
        Ok(())
    }

    /// Stores `layout` at the server of `shard`, unless that has an epoch above `base`. Returns whether the server has `layout` now.
    pub async fn store(&self, shard: &str, base: u64, layout: &Layout, server: &mut MultiplexedConnection) -> Result<bool, AskError> {
        let member = layout.keeper(shard).map_or(Head::REMOVED, |member| member.id);
        self.store_as(shard, member, base, layout, server).await
    }

    /// The same for the member with the id `member`, which a first layout may know by another name than the file.
    async fn store_as(
        &self,
        shard: &str,
        member: u64,
        base: u64,
        layout: &Layout,
        server: &mut MultiplexedConnection,
    ) -> Result<bool, AskError> {
        let script = if layout.rules_epoch.is_some() { STORE_WITH_RULES } else { STORE };
        let (mut store, mut same) = (redis::cmd("EVAL"), server.clone());
        store.arg(script).arg(1).arg(key(shard)).arg(base).arg(layout.stamped_text(member, self.stamp(shard, layout)));
        // A connection without a name whose last command is a script looks like a client that bypasses weft.
        let stored: Vec<u8> = join(query(shard, &store, server), redis::cmd("TIME").exec_async(&mut same)).await.0?;
        self.learn(shard, &stored, server).await?;
        Ok(stored == layout.stamped_text(member, Stamp::parse(&stored)).as_bytes())
    }

    /// Takes in what the `server` of `shard` has stored.
    async fn learn(&self, shard: &str, stored: &[u8], server: &MultiplexedConnection) -> Result<(), AskError> {
        self.ensure_original(shard, stored, server, false).await?;
        let refuse = |shard: &str, problem: String, remedy: &str| {
            Err(Unfit::Layout(Disagreement { shard: shard.into(), problem, remedy: remedy.into() }).into())
        };
        let (Some(head), Some(theirs)) = (Head::parse(stored), Layout::parse(stored)) else {
            return refuse(shard, format!("its server has `{KEY}` in an unknown format"), "use the version of weft that has written it");
        };
        let theirs = match theirs.with_char_of(&self.file) {
            Ok(theirs) => theirs,
            Err(stored) => {
                let (machine, setting) = if stored == Char::Signed { ("x86", "signed") } else { ("ARM", "unsigned") };
                let remedy = format!("set `topology.static.hash_char: {setting}`");
                return refuse(shard, format!("its keys were placed as on {machine}"), &remedy);
            }
        };
        let known = self.layout();
        let follows_rules = theirs.rules_epoch.or(known.rules_epoch).is_some();
        // A cluster needs no rules, and its file can have none.
        if !follows_rules && theirs.cluster.is_none() && theirs.migration.as_ref().is_some_and(|migration| migration.rules != self.rules) {
            let problem = "a migration is under way, with other `affinity` rules than this file has".to_owned();
            return refuse(shard, problem, "use the file of the source until `weft migrate --finish`");
        }
        if theirs.origin != known.origin && (theirs.is_shared() || known.is_shared()) {
            return refuse(shard, format!("its server has another layout: {}", summary(&theirs)), SHARED_REMEDY);
        }
        // Another pool may have stored it.
        let theirs = if known.is_shared() { Layout { pool: known.pool.clone(), ..theirs } } else { theirs };
        let is_news = theirs.epoch > known.epoch && (theirs.origin == known.origin || !self.is_confirmed());
        let is_new = |listed: &&StaticShard| !has_had(&theirs, &listed.name);
        // A server of the layout under another name cannot be added. The one that answers is known by its ID, whatever its address.
        let stored_name = |listed: &StaticShard| {
            let is_same = |member: &&Member| member.address == listed.address || (listed.name == shard && member.id == head.member);
            theirs.keepers().iter().filter_map(|name| theirs.keeper(name)).find(is_same).map(|member| member.name.clone())
        };
        if let Some(new) = self.file.shards.iter().filter(is_new).min_by_key(|listed| stored_name(listed).is_none())
            && (is_news || (theirs.members.len() < known.members.len() && theirs.origin != known.origin))
            && !self.takes_stored_name(shard, head, &theirs)
        {
            let mut unknown = Vec::from_iter(self.file.shards.iter().filter(is_new).map(|listed| (listed, stored_name(listed))));
            // The file may have given the stored name of one server to another one, which then needs a step too.
            for listed in &self.file.shards {
                let own_name = stored_name(listed);
                let is_name_claimed = unknown.iter().any(|(_, name)| name.as_ref() == Some(&listed.name));
                if is_name_claimed && own_name.as_ref() != Some(&listed.name) {
                    unknown.push((listed, own_name));
                }
            }
            let remedy = remedy_for_unknown(&unknown, self.file.shards.len(), &theirs);
            return refuse(&new.name, format!("the layout at the shards has no shard `{}`: {}", new.name, summary(&theirs)), &remedy);
        }
        if !fits(if is_news { &theirs } else { &known }, shard, head) {
            let name = theirs.members.iter().find(|member| member.id == head.member).map_or("?", |member| &member.name);
            return refuse(
                shard,
                format!("its server is shard `{name}` of a layout that places keys otherwise: {}", summary(&theirs)),
                REMEDY,
            );
        }
        if !follows_rules && !self.has_rules_for(head, known.epoch) {
            return Err(Unfit::Layout(Disagreement::of_rules(shard, &theirs)).into());
        }
        self.confirm(shard, head.member, "");
        if is_news {
            self.note_rules(&theirs);
            self.provenance().remember(&theirs);
            self.known.send_replace(Arc::new(theirs));
        }
        Ok(())
    }

    /// Whether this process follows `layout`, which the server of `shard` has with `head`, although it lacks the name that the file has.
    fn takes_stored_name(&self, shard: &str, head: Head, layout: &Layout) -> bool {
        let [only] = &self.file.shards[..] else { return false };
        if only.name != shard {
            // Only a process that follows already asks by another name.
            return true;
        }
        // The ID of a single server is its first slot.
        let was_single = layout.origin == self.layout().origin && [0, Head::REMOVED].contains(&head.member);
        // Version 0.3 stores no rules, and a file that differs in the name may differ in these too.
        was_single && (layout.affinity.is_some() || !layout.needs_rules())
    }

    /// Whether only the file calls a server `shard`. Storing `layout` by that name would mark the server as removed.
    fn is_renamed(&self, shard: &str, layout: &Layout) -> bool {
        self.file.shards.iter().any(|listed| listed.name == shard) && !has_had(layout, shard)
    }

    fn testimony(&self) -> MutexGuard<'_, Testimony> {
        self.testimony.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unconfirmed(&self) -> MutexGuard<'_, HashSet<String>> {
        self.unconfirmed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The key of the layout at `shard`.
pub(in crate::topology) fn key(shard: &str) -> String {
    if shard == CLUSTER { key_in(Slot::FIRST) } else { KEY.to_owned() }
}

/// The reply to `command`, which is about that key. A cluster's node that imports the slot may have it.
async fn query<T: FromRedisValue>(shard: &str, command: &Cmd, server: &mut MultiplexedConnection) -> RedisResult<T> {
    if shard != CLUSTER {
        return command.query_async(server).await;
    }
    redis::pipe().cmd("ASKING").ignore().add_command(command.clone()).query_async(server).await.map(|(reply,)| reply)
}

/// Whether a server with `head` may be `shard` of `layout`.
fn fits(layout: &Layout, shard: &str, head: Head) -> bool {
    head.origin == layout.origin && layout.keeper(shard).is_none_or(|member| member.id == head.member)
}

/// All steps by which a file with `listed` shards comes to fit `layout`, so that the user is refused only once. `unknown` has the shards
/// that the layout does not know by their names, each with the name that the layout has for its server.
fn remedy_for_unknown(unknown: &[(&StaticShard, Option<String>)], listed: usize, layout: &Layout) -> String {
    let mut steps = Vec::new();
    let mut added = Vec::new();
    let mut options = String::new();
    for (shard, stored_name) in unknown {
        match stored_name {
            // The error is about the first such shard.
            Some(name) if steps.is_empty() => steps.push(format!("call it `{name}`")),
            Some(name) => steps.push(format!("rename `{}` to `{name}`", shard.name)),
            None if has_had(layout, &shard.name) => {
                added.push(format!("the other `{}`", shard.name));
                options += &format!(" --add NAME={}", shard.address);
            }
            None => {
                added.push(format!("`{}`", shard.name));
                options += &format!(" --add {}={}", shard.name, shard.address);
            }
        }
    }
    if listed - added.len() < layout.members.len() {
        steps.push("list all these shards in the file for --config".to_owned());
    }
    if !added.is_empty() {
        steps.push(format!("take {} out of the file", added.join(" and ")));
        steps.push(format!("run `weft reshard{options} --config FILE`, which moves the keys and prints the new list of shards"));
    }
    steps.join(", then ")
}

/// Whether `name` is that of a present or former shard of `layout`.
fn has_had(layout: &Layout, name: &str) -> bool {
    layout.keeper(name).is_some() || layout.removed.iter().any(|removed| removed == name)
}

fn summary(layout: &Layout) -> String {
    let slots = |member: &Member| if layout.pool.is_some() { String::new() } else { format!(" with {}", ranges_text(&member.slots)) };
    let members = layout.members.iter().map(|member| format!("{} at {}{}", member.name, member.address, slots(member)));
    members.chain(layout.pool.iter().map(|(pool, _)| serde_json::json!(pool).to_string())).collect::<Vec<_>>().join(", ")
}

const REMEDY: &str = "list the shards as before. Then `weft check --shards` tells whether weft finds their keys, and what to do if not. Only \
    if it does, change the shards with `weft reshard`. If their data does not matter, run `weft reshard --forget`";

const SHARED_REMEDY: &str = "pools that share servers all need `shared: true`, and the same shards in the same order. To change that, stop \
    their wefts and run `weft reshard --forget`, which moves no key";
