//! Drives the [renewal](crate::txn::protocol::renewal) of a watch.

use bytes::Bytes;
use tokio::time::Instant;

use crate::affinity::Affinity;
use crate::resp::{Pieces, Proto};
use crate::txn::protocol::renewal::{Call, Renewal};
use crate::txn::protocol::watch::Fate;
use crate::txn::protocol::{Batch, Script, TxnId};
use crate::txn::shards::Shards;
use crate::txn::watching::Watching;

/// The locks of a failed transaction, which protect the watched keys at one participant.
pub(in crate::txn) struct Protection<'a> {
    pub(in crate::txn) shards: &'a Shards,
    pub(in crate::txn) tid: TxnId,
    pub(in crate::txn) batch: &'a Batch,
    /// When the locks were taken.
    pub(in crate::txn) since: Instant,
}

impl Protection<'_> {
    /// Makes `watching` watch its keys again, from `step` on. Returns what has happened to them until then.
    pub(in crate::txn) async fn renew(&self, mut step: Renewal, watching: &mut Watching) -> Fate {
        let watched: Vec<Bytes> = watching.keys.iter().flat_map(|(_, keys)| keys).cloned().collect();
        let affinity = self.shards.upstreams.map().affinity().clone();
        while let Some(call) = step.call(self.tid, self.batch, &watched, &affinity) {
            let replies = match call {
                Call::Watching(requests) => {
                    watching.leased.set_watching(true);
                    watching.leased.call(&requests).await.ok()
                }
                Call::Script(script, request) => self.eval(script, &request).await.map(|reply| vec![reply]),
            };
            step = step.next(&replies.unwrap_or_default(), self.since.elapsed());
        }
        if let Renewal::Over(fate) = step { fate } else { Fate::Lost }
    }

    /// Releases the shared locks of a watch that is over.
    pub(in crate::txn) async fn release(&self) {
        if let Some(Call::Script(script, request)) = Renewal::Release(Fate::Lost).call(self.tid, self.batch, &[], &Affinity::none()) {
            self.eval(script, &request).await;
        }
    }

    async fn eval(&self, script: Script, request: &Pieces) -> Option<Bytes> {
        self.shards.target(&self.batch.participant, None)?.eval(Proto::Resp2, script, request).await.ok()
    }
}
