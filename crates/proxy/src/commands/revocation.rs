//! Decides whether a command may take a password or a right away.
//!
//! Each weft has its own users, and a client behind a load balancer cannot choose which one it reaches. So a revocation is refused while
//! another weft serves the same shards: the operator changes the files, and reloads every weft.
//!
//! The shards' CLIENT LIST shows the others, because each keeps a named connection to every primary.
//!
//! A revocation is also refused if no shard answers CLIENT LIST, and for a few seconds after the shards have lost their connections. A
//! running backup or reshard may count as a weft.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use weft_redis::client_list::clients;
use weft_redis::resp::error_reply::acl::not_revoked;
use weft_redis::resp::{Proto, Request, is_error};
use weft_settings::config::Running;
use weft_shards::topology::ProxyId;
use weft_txn::Shards;

use crate::clients::users::Permit;

/// Looks for other wefts.
#[derive(Clone)]
pub(crate) struct RevocationGuard {
    pub(crate) shards: Rc<Shards>,
    pub(crate) running: Arc<Running>,
    pub(crate) own: ProxyId,
    /// This weft has been connected to the shards since then at the latest.
    pub(crate) started: Instant,
}

impl RevocationGuard {
    /// Checks that no other weft is connected to the shards.
    ///
    /// # Errors
    /// The error to answer with: there is one, or no shard tells.
    pub(crate) async fn ensure_alone(&self) -> Result<Permit, String> {
        let mut lists = self.shards.answering_shards(&Request::new(&["CLIENT", "LIST"]), Proto::Resp2).await.unwrap_or_default();
        lists.retain(|list| !is_error(list));
        if lists.is_empty() {
            return Err(not_revoked("no shard answers CLIENT LIST, so there may be other wefts"));
        }
        let mut oldest_s = 0;
        for list in &lists {
            for client in clients(&String::from_utf8_lossy(list)) {
                match ProxyId::of_connection(client.field("name")) {
                    Some(id) if id == self.own => oldest_s = oldest_s.max(client.field("age").parse().unwrap_or(u64::MAX)),
                    Some(_) => return Err(not_revoked("another weft uses the same shards")),
                    None => {}
                }
            }
        }
        if self.has_just_reconnected(oldest_s) {
            return Err(not_revoked("the shards have just lost their connections, so other wefts may not be back yet"));
        }
        Ok(Permit { has_written_password: self.running.has_written_password() })
    }

    /// Whether a weft whose oldest connection has this age may be back before an idle one. A server rounds ages by up to a second.
    fn has_just_reconnected(&self, age_s: u64) -> bool {
        let reconnect_s = self.running.current().topology.refresh_interval().as_secs() + 1;
        age_s <= reconnect_s && age_s + 1 < self.started.elapsed().as_secs()
    }
}
