//! Decides whether a command may take a password or a right away.
//!
//! Each weft has its own users, and a client behind a load balancer cannot choose which one it reaches. So a revocation is refused while
//! another weft serves the same shards: the operator changes the files, and reloads every weft.
//!
//! The shards' CLIENT LIST shows the others, because each keeps a named connection to every primary.
//!
//! A revocation is also refused if no shard answers CLIENT LIST. A running backup or reshard may count as a weft.

use std::rc::Rc;
use std::sync::Arc;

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
        if lists.iter().any(|list| self.has_other(&String::from_utf8_lossy(list))) {
            return Err(not_revoked("another weft uses the same shards"));
        }
        Ok(Permit { has_written_password: self.running.has_written_password() })
    }

    fn has_other(&self, list: &str) -> bool {
        clients(list).filter_map(|client| ProxyId::of_connection(client.field("name"))).any(|id| id != self.own)
    }
}
