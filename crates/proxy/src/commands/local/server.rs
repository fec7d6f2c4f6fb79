//! ROLE: what weft answers about itself as a server.

use super::{Call, LocalOutcome};

/// `ROLE`: a primary without replicas, as in INFO. The shards' replicas do not concern clients.
pub(super) fn role(mut call: Call<'_>) -> LocalOutcome {
    let mut reply = call.reply();
    reply.array(3);
    reply.bulk(b"master");
    reply.integer(0);
    reply.array(0);
    LocalOutcome::Replied
}
