//! The first requests on every new connection: authentication, protocol version, database, and a question for weft's scripts. The
//! last request asks which run of the server this is, and whether it is a primary.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::resp::{Proto, Request, ServerError, Value, is_error};
use weft_routing::slot_map::{IdCheck, Mode, SlotMap};
use weft_settings::config::Credentials;
use weft_settings::node_addr::NodeAddr;

use super::loading_guard::is_unready;
use super::script_set::ScriptSet;
use crate::topology::Register;
use crate::topology::layout::Head;
use crate::transport::dns;

/// How to introduce a connection; the same for all connections of a worker.
#[derive(Clone, Debug, Default)]
pub struct Handshake {
    /// What to authenticate with. Without a password, no AUTH is sent.
    pub credentials: Credentials,
    /// Requests whose success callers rely on later, such as READONLY.
    pub preload: Rc<[Request]>,
    /// The scripts to load if the server lacks them.
    pub scripts: Option<Rc<ScriptSet>>,
    /// A request that only a primary does not refuse with `READONLY`, and that changes nothing. It goes before what could otherwise be
    /// answered by a replica. Without it, a server that becomes a replica answers reads until that is noticed.
    pub role_check: Option<Request>,
    /// Where there is a layout: what names the connection, and judges the layout that its server has.
    pub register: Option<Arc<Register>>,
    /// The name of the connection where there is no `register`.
    pub name: Option<Rc<str>>,
    /// Whether the server is a cluster's node.
    pub is_clustered: bool,
    /// Why no connection may be made.
    pub bar: Option<&'static str>,
    /// Whether the cluster's mark is that reason. It may be gone already, so requests wait.
    pub is_marked: bool,
    /// The name of the server's shard.
    pub shard: Rc<str>,
    /// In a cluster, that name is the ID of the node. This says how the connection makes sure of it.
    pub id_check: IdCheck,
}

impl Handshake {
    /// The same for a server of `map`. The nodes of a cluster need no role check, because they redirect reads when they become replicas.
    pub(in crate::upstream) fn under(&self, map: &SlotMap) -> Self {
        let is_clustered = map.mode() == Mode::Cluster;
        let role_check = self.role_check.clone().filter(|_| !is_clustered);
        Self { is_clustered, role_check, bar: map.moves().bar(), is_marked: map.moves().is_marked, ..self.clone() }
    }

    /// The requests to send on a connection that will speak `proto` and use database `db`.
    ///
    /// The last asks which [`ServerRun`](crate::upstream::ServerRun) this is, and whether it is a primary.
    pub(in crate::upstream) fn requests(&self, proto: Proto, db: u32) -> Vec<Request> {
        let mut requests = Vec::new();
        if let Some(login) = self.credentials.login() {
            let user = login.username.as_deref().unwrap_or("default");
            requests.push(Request::new(&["AUTH", user, &login.password.expose()]));
        }
        if proto == Proto::Resp3 {
            requests.push(Request::new(&["HELLO", "3"]));
        }
        // In this order, a switch either finds the connection by its name, or the connection finds the fence.
        let name = self.register.as_deref().map(Register::name).or(self.name.as_deref());
        requests.push(Request::new(&["CLIENT", "SETNAME", name.unwrap_or("weft")]));
        requests.extend(self.register.iter().filter(|_| !self.is_clustered).map(|_| Request::new(&Head::READ)));
        if self.id_check != IdCheck::None {
            requests.push(Request::new(&["CLUSTER", "MYID"]));
        }
        if db != 0 {
            requests.push(Request::new(&["SELECT", &db.to_string()]));
        }
        requests.extend(self.preload.iter().cloned());
        requests.extend(self.scripts.iter().map(|scripts| scripts.question().clone()));
        if db == 0 {
            requests.push(Request::new(&["INFO", "server", "replication"]));
        } else {
            // The server's free connections decide how many of other databases stay open.
            requests.push(Request::new(&["INFO", "server", "replication", "clients"]));
        }
        requests
    }

    /// Changes `requests` to name the connection by HELLO, which every user may send, if `replies` refuse CLIENT SETNAME to this one.
    /// Returns whether they are to be sent again. A switch would not find a connection without a name.
    pub(in crate::upstream) fn names_by_hello(&self, proto: Proto, requests: &mut [Request], replies: &[Bytes]) -> bool {
        let refused =
            requests.iter_mut().zip(replies).find(|(request, reply)| request.arg(0) == b"CLIENT" && ServerError::NoPerm.matches(reply));
        let Some(((naming, _), register)) = refused.zip(self.register.as_ref()) else { return false };
        *naming = Request::new(&["HELLO", if proto == Proto::Resp3 { "3" } else { "2" }, "SETNAME", register.name()]);
        true
    }

    /// The scripts that the server lacks, by its `replies` to the [`requests`](Self::requests).
    pub(in crate::upstream) fn lacking(&self, replies: &[Bytes]) -> Option<&ScriptSet> {
        self.scripts.as_deref().filter(|_| !matches!(replies, [.., answer, _] if ScriptSet::is_yes(answer)))
    }

    /// The register, if the server was not ready to name the connection or to show its layout, by its `replies` to the `requests`.
    pub(in crate::upstream) fn unasked(&self, requests: &[Request], replies: &[Bytes]) -> Option<&Arc<Register>> {
        let is_open = |(request, reply): (&Request, &Bytes)| matches!(request.arg(0), b"CLIENT" | b"GETRANGE") && is_unready(reply);
        self.register.as_ref().filter(|_| !self.is_clustered && requests.iter().zip(replies).any(is_open))
    }

    /// Why the connection to `address` must not be used, if `request` of the handshake has got `reply`.
    pub(in crate::upstream) fn refusal(&self, address: &NodeAddr, request: &Request, reply: &Bytes) -> Option<String> {
        match request.arg(0) {
            b"HELLO" if request.argc() > 2 => None,
            // A server that lacks a command repeats its arguments.
            b"AUTH" => error_text(reply)?.split(", with args").next().map(str::to_owned),
            b"HELLO" | b"SELECT" => error_text(reply),
            b"GETRANGE" if !self.register.as_ref()?.admits(&self.shard, Value::parse(reply).ok()?.text()?) => {
                Some("the server has another layout than this proxy".to_owned())
            }
            b"CLUSTER" => match error_text(reply) {
                Some(error)
                    if self.id_check == IdCheck::Required
                        || !matches!(ServerError::of_text(&error), ServerError::Busy | ServerError::NoPerm) =>
                {
                    Some(error)
                }
                Some(error) if dns::withdrawn(address).is_some() => Some(error),
                Some(_) => None,
                None => (Value::parse(reply).ok()?.text()? != self.shard.as_bytes()).then(|| "another node has this address".to_owned()),
            },
            _ => None,
        }
    }
}

/// The error text in `reply`, if it is an error.
pub(in crate::upstream) fn error_text(reply: &Bytes) -> Option<String> {
    is_error(reply).then(|| String::from_utf8_lossy(&reply[1..]).trim_end().to_owned())
}
