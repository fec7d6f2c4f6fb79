//! Drives the [renewal](crate::protocol::renewal) of a watch.

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::resp::{Pieces, Proto};
use weft_settings::affinity::Affinity;

use crate::protocol::renewal::{Call, Renewal};
use crate::protocol::watch::Fate;
use crate::protocol::{Batch, Script, TxnId};
use crate::shards::Shards;
use crate::watch::connection::Watching;

/// The locks of a failed transaction, which protect the watched keys at one participant.
pub(crate) struct Protection<'a> {
    pub(crate) shards: &'a Shards,
    pub(crate) tid: TxnId,
    pub(crate) batch: &'a Batch,
    /// When the locks were taken.
    pub(crate) since: Instant,
}

impl Protection<'_> {
    /// Makes `watching` watch its keys again, from `step` on. Returns what has happened to them until then.
    pub(crate) async fn renew(&self, mut step: Renewal, watching: &mut Watching) -> Fate {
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
    pub(crate) async fn release(&self) {
        if let Some(Call::Script(script, request)) = Renewal::Release(Fate::Lost).call(self.tid, self.batch, &[], &Affinity::none()) {
            self.eval(script, &request).await;
        }
    }

    async fn eval(&self, script: Script, request: &Pieces) -> Option<Bytes> {
        self.shards.target(&self.batch.participant, None)?.eval(Proto::Resp2, script, request).await.ok()
    }
}
