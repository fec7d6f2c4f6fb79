//! The connection on which the control plane asks a static shard's server, and when a new one replaces it.
//!
//! Only a new connection shows that another server has taken over behind the address while the old one lives on. But a handshake costs the
//! server as much as hundreds of commands with TLS, and every proxy would pay it. So a proxy relies on the others: a server that still gets
//! new connections is still behind its address. When these cease, all proxies connect anew.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::future::{OptionFuture, join};
use redis::aio::MultiplexedConnection;
use weft_routing::slot_map::Mode;
use weft_settings::config::Renewal;

use crate::topology::facts::ServerFacts;
use crate::topology::inquiry::{ask_facts, renew_login};
use crate::topology::layout::register::Register;

/// A connection to a server that was found to be the shard's primary.
pub(super) struct Contact {
    pub(super) server: SocketAddr,
    pub(super) connection: MultiplexedConnection,
    renewal: Renewal,
    /// What it told last, and when it is asked again even if no client uses it.
    facts: ServerFacts,
    due: Instant,
    /// When the layouts were compared last.
    compared: Instant,
    /// After so many more questions the connection is replaced anyway, because the new ones may reach the server by another address.
    questions_left: u32,
}

impl Contact {
    pub(super) fn new(server: SocketAddr, connection: MultiplexedConnection, renewal: Renewal, facts: ServerFacts) -> Self {
        // Random, so that proxies which have started together do not stay in step.
        let due = Instant::now() + IDLE_INTERVAL.mul_f64(0.5 + fastrand::f64() / 2.0);
        Self {
            server,
            connection,
            renewal,
            facts,
            due,
            compared: Instant::now(),
            questions_left: fastrand::u32(QUESTIONS_MAX / 2..QUESTIONS_MAX),
        }
    }

    /// The server's facts. Only those that are new have its replication.
    pub(super) fn take_facts(&mut self) -> ServerFacts {
        ServerFacts { replication: self.facts.replication.take(), connections: None, ..self.facts.clone() }
    }

    /// Renews the facts and compares layouts with the server of `shard`; seldom, unless it `is_used`.
    /// `None` if a new connection has to tell.
    pub(super) async fn confirmed(mut self, register: &Register, shard: &str, is_used: bool) -> Option<Self> {
        renew_login(&mut self.connection, &mut self.renewal).await.ok()?;
        if !is_used && self.compared.elapsed() < IDLE_LAYOUT_AGE {
            return Some(self);
        }
        // The questions leave together, because waking up costs an idle server more than answering.
        let mut connection = self.connection.clone();
        let facts = OptionFuture::from((is_used || Instant::now() >= self.due).then(|| ask_facts(&mut connection, Mode::Static)));
        let (facts, compared) = join(facts, register.compare(shard, &self.facts.run_id, &mut self.connection)).await;
        compared.ok()?;
        self.compared = Instant::now();
        if let Some(facts) = facts.transpose().ok()? {
            self.questions_left = self.questions_left.checked_sub(1)?;
            let accepted = facts.connections?.checked_sub(self.facts.connections?)?;
            (accepted >= ACCEPTED_MIN).then_some(())?;
            (self.facts, self.due) = (facts, Instant::now() + IDLE_INTERVAL);
        }
        Some(self)
    }
}

/// So many new connections between two questions confirm the address. A few may be health checks, which go to the server itself.
const ACCEPTED_MIN: u64 = 4;

const QUESTIONS_MAX: u32 = 60;

/// How often a server is asked about itself while no client uses it.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// Then each fifth search reads the layout. A mover and a restore wait longer than that for a proxy.
const IDLE_LAYOUT_AGE: Duration = Duration::from_millis(4500);
