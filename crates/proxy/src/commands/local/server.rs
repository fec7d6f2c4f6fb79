//! ROLE: what weft answers about itself as a server.

use super::{Call, LocalOutcome};

/// `ROLE`: a primary. As in INFO, no replica is listed, because clients would connect to it.
pub(super) fn role(mut call: Call<'_>) -> LocalOutcome {
    let mut reply = call.reply();
    reply.array(3);
    reply.bulk(b"master");
    reply.integer(0);
    reply.array(0);
    LocalOutcome::Replied
}
