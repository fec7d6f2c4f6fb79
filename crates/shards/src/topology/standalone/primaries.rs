//! Finds the primary of each static shard, and sees to it that all connections lead to the same server.
//!
//! Each shard has a task of its own. It asks the shard's server every second, mostly on the [connection that it has](contact). After a hint
//! it asks at once, on a new one: a server refuses a write, a connection meets another server, or an attempt to connect fails.
//!
//! | what it finds | the shard's connections |
//! |---|---|
//! | the same run of the same server, a primary | stay |
//! | no answer | stay; clients are told that the shard is unavailable |
//! | another server, or a restarted one, that is a primary | end, then lead to that server |
//! | a replica, the server of another shard, or one that has lost its data | end; until there is a primary, clients wait |
//! | another server at an address that the shard's name no longer gives | the same |
//!
//! With [`Sentinels`], these name the address. When they begin a failover or name another one, connections to the old server end at once,
//! whatever it says about itself: what it still acknowledges will be lost.
//!
//! The next server is connected to only after the last connection to the old one has ended, in every worker ([`PrimaryTerm`]). So this
//! process never uses two servers for one key. Several processes notice a change one after the other.

mod contact;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::OptionFuture;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use weft_routing::primary_term::PrimaryTerm;
use weft_routing::slot_map::SlotMap;
use weft_settings::config::{Renewal, StaticShard, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use self::contact::Contact;
use super::sentinels::Sentinels;
use crate::topology::facts::probe::Probe;
use crate::topology::facts::{ServerFacts, Unfit};
use crate::topology::inquiry::{AskError, ask_server, patience};
use crate::topology::layout::register::Register;
use crate::topology::published::Published;
use crate::transport::{dns, first_success};

/// The search for the primary of one shard.
pub(in crate::topology) struct Primary {
    register: Arc<Register>,
    name: String,
    upstream: UpstreamConfig,
    published: Arc<Published>,
    wake: Arc<Notify>,
    address: NodeAddr,
    sentinels: Option<Sentinels>,
    /// What the workers know.
    primary_term: PrimaryTerm,
    /// The primary term before, as long as it may have connections.
    left: Option<PrimaryTerm>,
    /// The connection on which the last search has found the primary.
    contact: Option<Contact>,
    probe: Probe,
    /// When a client has last used the shard.
    used: Instant,
}

/// The server that a shard should have.
struct Successor {
    server: SocketAddr,
    run: Option<String>,
}

/// The result of a search.
struct Search {
    /// Where the shard's name leads, the present server first if it is among them.
    servers: Vec<SocketAddr>,
    /// The first server that is a primary.
    found: Result<Contact, AskError>,
}

impl Primary {
    /// The search for the primary of `shard`.
    pub(in crate::topology) fn new(
        shard: &StaticShard,
        upstream: &UpstreamConfig,
        published: &Arc<Published>,
        register: &Arc<Register>,
    ) -> Self {
        let wake = &Arc::default();
        Self {
            register: Arc::clone(register),
            name: shard.name.clone(),
            upstream: upstream.clone(),
            published: Arc::clone(published),
            wake: Arc::clone(wake),
            address: shard.address.clone(),
            sentinels: shard.sentinel.as_ref().map(|config| Sentinels::new(config, upstream, wake)),
            primary_term: PrimaryTerm::new(None, None, Arc::clone(wake)),
            left: None,
            contact: None,
            probe: Probe::default(),
            used: Instant::now(),
        }
    }

    /// `map` with the server that this search has found.
    pub(in crate::topology) fn enter(&self, map: SlotMap) -> SlotMap {
        map.with_primary(&self.name, self.address.clone(), self.primary_term.clone())
    }

    /// Goes on until the task is aborted.
    pub(in crate::topology) async fn follow(mut self) {
        let mut pause = PAUSE.0;
        loop {
            sleep(pause).await;
            let is_settled = self.left.is_none() && self.primary_term.server().is_some();
            let is_hinted = !is_settled || timeout(INTERVAL, self.hint()).await.is_ok();
            // A failure is logged already.
            let has_answered = self.look(is_hinted).await.is_ok();
            self.primary_term.set_disputed(false);
            pause = if has_answered && self.primary_term.server().is_some() { PAUSE.0 } else { (pause * 2).min(PAUSE.1) };
        }
    }

    /// Returns at a sign of a change. A slow name server gives one after the search that has asked it.
    async fn hint(&self) {
        tokio::select! {
            () = self.wake.notified() => {}
            () = dns::moved(&self.address) => {}
        }
    }

    /// Searches once, and changes over to another server if there is one. `is_hinted`: something has probably changed.
    ///
    /// # Errors
    /// There is no primary that weft can use.
    pub(in crate::topology) async fn look(&mut self, is_hinted: bool) -> Result<(), (NodeAddr, AskError)> {
        let news = OptionFuture::from(self.sentinels.as_ref().filter(|_| self.primary_term.server().is_some()).map(Sentinels::news));
        self.ask_sentinels(is_hinted).await.map_err(|error| (self.address.clone(), error))?;
        if self.is_being_replaced() {
            return Ok(());
        }
        if self.primary_term.take_use() {
            self.used = Instant::now();
        }
        let contact = self.contact.take().filter(|_| !is_hinted);
        let Search { servers, found } = tokio::select! {
            search = self.search(contact) => search,
            // A frozen server would keep the search for its whole time-out, while the sentinels replace it.
            Some(()) = news => return Ok(()),
        };
        let found = found.map(|contact| (contact.server, self.contact.insert(contact).take_facts()));
        let next = match &found {
            Ok((server, facts)) => Some(Successor { server: *server, run: Some(facts.run_id.clone()) }),
            Err(AskError::AddressReused | AskError::Unvetted) => None,
            Err(AskError::Unfit(Unfit::Replica | Unfit::Layout(_) | Unfit::Sealed | Unfit::TooOld(_))) => None,
            // It may come back. Until then clients hear at once that it is away.
            Err(_) => {
                let present = self.primary_term.server().filter(|present| servers.contains(present));
                present.or(servers.first().copied()).map(|server| Successor { server, run: None })
            }
        };
        if !self.is_led_by(next.as_ref())
            && let Some(server) = self.leave()
        {
            match &next {
                Some(next) => {
                    info!(shard = self.name, %server, next = %next.server, "the shard has another server, or its server has restarted")
                }
                None => {
                    warn!(shard = self.name, %server, "the shard's server is a replica now, gone, too old, emptied, or has other keys; clients wait for a primary")
                }
            }
        }
        self.succeed(next).await;
        if let Some(roll) = self.sentinels.as_ref().and_then(Sentinels::roll) {
            self.published.replication.enrol(&self.address, roll);
        }
        match found {
            Ok((_, facts)) => {
                self.published.answers(&self.address);
                self.register.note_facts(&self.name, &facts);
                self.publish_facts(facts).await;
                Ok(())
            }
            Err(error) => {
                self.published.fails(&self.address, &error);
                if self.sentinels.is_some() && error.is_replica() {
                    // The sentinels are about to promote it, or to name another one.
                    return Ok(());
                }
                Err((self.address.clone(), error))
            }
        }
    }

    async fn publish_facts(&mut self, facts: ServerFacts) {
        if let Some(contact) = &self.contact {
            // Without an answer, the last one counts.
            let _ = timeout(self.upstream.connect_timeout, self.probe.renew(&contact.connection, &facts)).await;
        }
        self.published.change_facts(|all| drop(all.insert(self.address.clone(), self.probe.complete(facts))));
    }

    /// Takes over the address that the sentinels name, if the shard has any. Leaves a server that they are replacing or have replaced.
    async fn ask_sentinels(&mut self, is_hinted: bool) -> Result<(), AskError> {
        if self.is_being_replaced()
            && let Some(server) = self.leave()
        {
            info!(shard = self.name, %server, "a sentinel begins a failover; clients wait for its result");
        }
        let Some(sentinels) = &mut self.sentinels else { return Ok(()) };
        let address = sentinels.primary(is_hinted).await?;
        if address != self.address {
            let before = std::mem::replace(&mut self.address, address);
            self.published.forget(&before);
            if let Some(server) = self.leave() {
                info!(shard = self.name, %server, next = %self.address, "the sentinels name another primary");
            }
        }
        Ok(())
    }

    fn is_being_replaced(&self) -> bool {
        self.sentinels.as_ref().is_some_and(|sentinels| sentinels.is_replacing(&self.address))
    }

    /// Whether the workers are already connected to `next`. A server that does not tell its run is known by its address.
    fn is_led_by(&self, next: Option<&Successor>) -> bool {
        match (self.primary_term.server(), next) {
            (Some(server), Some(next)) => match next.run.as_deref() {
                None | Some("") => server == next.server,
                Some(run) if server == next.server => self.primary_term.is_of(run),
                // A primary term whose address has never answered must not take the run of a server at another address.
                Some(run) => self.primary_term.run() == Some(run),
            },
            (None, None) => true,
            _ => false,
        }
    }

    /// Ends the present primary term, if it has a server. Returns that server.
    fn leave(&mut self) -> Option<SocketAddr> {
        let server = self.primary_term.server()?;
        let vacant = PrimaryTerm::new(None, None, Arc::clone(&self.wake));
        let left = std::mem::replace(&mut self.primary_term, vacant);
        left.end();
        self.left = Some(left);
        self.publish();
        Some(server)
    }

    /// Begins the primary term of `next` if the shard has no server, as soon as no connection leads to the one before.
    async fn succeed(&mut self, next: Option<Successor>) {
        if let Some(left) = &self.left {
            if timeout(LEAVE_MAX, left.deserted()).await.is_err() && !left.is_deserted() {
                return;
            }
            self.left = None;
        }
        if let (None, Some(next)) = (self.primary_term.server(), next) {
            if self.sentinels.is_none() && next.run.is_some() {
                // The workers' hints were about the server before.
                self.wake.notified().now_or_never();
            }
            self.primary_term = PrimaryTerm::new(Some(next.server), next.run, Arc::clone(&self.wake));
            self.publish();
        }
    }

    fn publish(&self) {
        self.published.change_map(|map| self.enter(map.clone()));
    }

    /// Where the shard's name leads, by an answer that is renewed after `age_max`.
    async fn resolve(&self, age_max: Duration) -> io::Result<Vec<SocketAddr>> {
        let servers = dns::resolve(&self.address, age_max).await?;
        Ok(servers.into_iter().take(SERVERS_MAX).collect())
    }

    /// Goes beside a search among `servers`, which may be [patient](patience). Reports the silence, and ends if the name moves meanwhile.
    async fn outwait(&self, servers: &[SocketAddr]) {
        let limit = 2 * self.upstream.connect_timeout;
        sleep(limit).await;
        self.published.fails(&self.address, &AskError::TimedOut(limit));
        while !self.resolve(Duration::ZERO).await.is_ok_and(|now| now.iter().any(|server| !servers.contains(server))) {
            sleep(INTERVAL).await;
        }
    }

    /// Looks for a primary where the shard's address leads.
    async fn search(&self, contact: Option<Contact>) -> Search {
        let present = self.primary_term.server();
        let is_quiet = contact.is_some() && self.used.elapsed() >= IDLE_AFTER;
        let age_max = if is_quiet { self.upstream.dns_refresh } else { Duration::ZERO };
        let (mut servers, failure) = match self.resolve(age_max).await {
            Ok(servers) => (servers, AskError::Nameless),
            Err(error) => (Vec::new(), AskError::Unresolved(error)),
        };
        // The present server stays as long as the name leads to it. When the name has moved or gone, it stays until the next one is a
        // primary, but only if connections can recognize it by its run ID.
        if let Some(present) = present {
            match servers.iter().position(|server| *server == present) {
                Some(at) => servers.swap(0, at),
                None if self.primary_term.run().is_some() => servers.push(present),
                None => {}
            }
        }
        let found = tokio::select! {
            found = self.first_primary(&servers, contact, failure) => found,
            () = self.outwait(&servers) => Err(AskError::TimedOut(self.upstream.connect_timeout)),
        };
        Search { servers, found }
    }

    /// The first of `servers` that is a primary. The error is `failure` if there are none.
    async fn first_primary(&self, servers: &[SocketAddr], contact: Option<Contact>, mut failure: AskError) -> Result<Contact, AskError> {
        let (present, limit) = (self.primary_term.server(), patience(&self.upstream));
        if let Some(contact) = contact.filter(|contact| present == Some(contact.server) && servers.first() == Some(&contact.server))
            && let Ok(Some(contact)) =
                timeout(limit / 2, contact.confirmed(&self.register, &self.name, self.used.elapsed() < IDLE_AFTER)).await
        {
            return Ok(contact);
        }
        // The present server is asked alone, so that its speed decides nothing.
        let groups: Vec<&[SocketAddr]> = servers.chunk_by(|one, next| present != Some(*one) && present != Some(*next)).collect();
        for group in groups {
            let mut attempts = Vec::new();
            for server in group {
                attempts.push(self.ask(*server));
            }
            match first_success(attempts, self.upstream.connect_timeout).await {
                Ok(contact) => return Ok(contact),
                // What the present server says about itself counts most.
                Err(mut errors) if group.first() == servers.first() || group.first() == present.as_ref() => failure = errors.swap_remove(0),
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// A new connection to `server`, if that is a primary with this shard's keys.
    async fn ask(&self, server: SocketAddr) -> Result<Contact, AskError> {
        let renewal = Renewal::new(&self.upstream.at(&self.address).credentials);
        let (mut connection, facts) = ask_server(&self.upstream, &self.address, server).await?;
        // This comes before the layouts are compared, which writes to a server that has none.
        if self.primary_term.run().unwrap_or_default() != facts.run_id && !dns::verify(&self.address, server).await {
            return Err(AskError::AddressReused);
        }
        timeout(patience(&self.upstream), self.register.compare(&self.name, &facts.run_id, &mut connection)).await.unwrap_or(Ok(()))?;
        Ok(Contact::new(server, connection, renewal, facts))
    }
}

/// How often a shard's server is asked.
const INTERVAL: Duration = Duration::from_secs(1);

/// After so long without a client's command, it is asked less often.
pub(in crate::topology) const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The shortest time between two searches, doubled up to the second value while they find no primary.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(200));

/// How long a round waits for the last connection to a server that is left. A connection ends when its last reply has come, or soon after.
const LEAVE_MAX: Duration = Duration::from_millis(500);

/// How many addresses of a name are tried.
const SERVERS_MAX: usize = 16;
