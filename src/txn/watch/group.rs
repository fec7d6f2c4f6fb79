//! EXECs with [tracked](super::tracked) watches commit as one [group](crate::txn::admission::group_commit).
//!
//! 1. The group watches the keys of all members with Redis's own WATCH, on one connection to each shard.
//! 2. Then it asks each member's tracked watch. A member leaves the group if its keys may have changed, or if one is locked.
//! 3. The first step at each shard runs inside `MULTI … EXEC` on that connection. From then on the locks protect the keys.
//!
//! So no write can fall between two of these. Each member has the latches of its keys, so none writes a key that another watches.
//!
//! Whatever else happens, the tracked watches are still good, and tell each member the truth about its own keys. A member whose keys seem
//! unchanged joins the next group, and after some groups it goes on alone. No group waits for a lock: the owner would probably break the watch.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::tracked::Tracked;
use super::{Fate, Keys, Watch, Watching, each};
use crate::resp::{Frame, Proto, Request};
use crate::route::Site;
use crate::txn::coordinator::Parts;
use crate::txn::engine::{Engine, Executed};
use crate::txn::error::ExecError;
use crate::txn::protocol::Script;
use crate::txn::protocol::watch::Conditional;
use crate::upstream::Node;

/// The WATCH of a group at one shard. It guards one request.
pub(in crate::txn) struct GroupWatch(Cell<Option<Watching>>);

/// The WATCH of a group at each shard where a member watches keys.
pub(in crate::txn) type GroupWatches = BTreeMap<Site, Rc<GroupWatch>>;

impl GroupWatch {
    /// Sends `request`, which calls `script`, to `node`. Nothing runs if a watched key has changed or the watch is gone.
    pub(in crate::txn) async fn eval(&self, node: &Rc<Node>, script: Script, request: &impl Frame) -> Conditional {
        let watching = self.0.take().filter(|watching| Rc::ptr_eq(watching.leased.node(), node));
        let Some(mut watching) = watching else { return Conditional::Lost };
        match watching.run_if_unchanged(request).await {
            Conditional::Ran(reply) if reply.starts_with(b"-NOSCRIPT") => {
                script.load_again(&mut watching.leased).await;
                Conditional::Lost
            }
            result => result,
        }
    }
}

impl Engine {
    /// Carries out `parts` in a group, if they can `join` one. `None`: they have to run alone, and nothing was done.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub(in crate::txn) async fn exec_tracked(
        self: &Rc<Self>,
        parts: &Rc<Parts>,
        watch: &Watch,
        join: bool,
        proto: Proto,
    ) -> Result<Option<Executed>, ExecError> {
        let seems_unchanged = || watch.tracked.iter().all(Tracked::seems_unchanged);
        let deadline = Instant::now() + self.config.lock_wait_timeout;
        for _ in (0..GROUPS_MAX).take_while(|_| join && watch.connections.is_empty() && seems_unchanged()) {
            self.refuse_eviction(parts.keys())?;
            let latched = self.turn(&self.latches.wanted(&**parts), deadline).await?;
            if seems_unchanged()
                && let Some(executed) = self.exec_among_watchers(parts, (latched, watch.tracked.clone()), proto, deadline).await
            {
                return executed.map(Some);
            }
        }
        if seems_unchanged() {
            return Ok(None);
        }
        // A node also reports the keys that it hands over with a slot.
        let is_lost = join_all(watch.tracked.iter().map(Tracked::ask)).await.into_iter().max() == Some(Fate::Lost);
        Ok(Some(if is_lost { self.watch_lost() } else { Executed::WatchBroken }))
    }

    /// Takes steps 1 and 2 for the watches of `members`. Returns for each member whether it stays; `None` if a shard has refused.
    pub(in crate::txn) async fn watch_as_group(&self, members: &[&[Tracked]], proto: Proto) -> Option<(GroupWatches, Vec<bool>)> {
        let mut sites: BTreeMap<Site, BTreeMap<_, Vec<Bytes>>> = BTreeMap::new();
        for Tracked { place, names, .. } in members.iter().copied().flatten() {
            sites.entry(place.site()).or_default().entry(*place).or_default().extend_from_slice(names);
        }
        let watches = sites.into_iter().map(async |((shard, db), keys)| {
            let mut watching = self.begin_watching(shard, db, proto).await?;
            watching.leased.set_watching(true);
            watching.call(&each(b"WATCH", &Keys::from_iter(keys)).collect::<Vec<Request>>()).await.ok()?;
            Some(((shard, db), Rc::new(GroupWatch(Cell::new(Some(watching))))))
        });
        let watches = join_all(watches).await.into_iter().collect::<Option<_>>()?;
        // All questions leave before the first answer is awaited.
        let map = self.upstreams.map();
        let questions: Vec<Vec<_>> =
            members.iter().map(|member| member.iter().map(|tracked| tracked.is_ready(map.affinity())).collect()).collect();
        let mut stay = Vec::with_capacity(members.len());
        for member in questions {
            let mut is_ready = true;
            for question in member {
                is_ready &= question.await;
            }
            stay.push(is_ready);
        }
        Some((watches, stay))
    }
}

/// How many groups an EXEC tries. Then it takes its locks alone, and can wait for them.
const GROUPS_MAX: usize = 3;
