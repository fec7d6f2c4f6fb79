//! What comes before a client's first request: the header of a load balancer, and the TLS handshake.
//!
//! A connection on which nothing comes takes no place, so silent ones cannot keep others out. Each handshake has a deadline, and each worker has
//! only so many at a time: they are the one thing that strangers can make a worker compute.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use weft_metrics::{Counter, Seldom, WorkerMetrics};
use weft_settings::config::Config;
use weft_settings::tls::{FIRST_BYTE, TlsSession};

use super::Stop;
use super::proxy_header::{self, Origin};
use crate::clients::PeerAddr;

/// The handshakes of one worker.
pub(super) struct Handshakes {
    config: &'static Config,
    counts: Arc<WorkerMetrics>,
    places: Semaphore,
    stop: watch::Receiver<Stop>,
    plain: Seldom,
    failed: Seldom,
    unnamed: Seldom,
}

impl Handshakes {
    pub(super) fn new(config: &'static Config, counts: Arc<WorkerMetrics>, stop: watch::Receiver<Stop>) -> Self {
        Self {
            config,
            counts,
            places: Semaphore::new(HANDSHAKES_MAX),
            stop,
            plain: Seldom::default(),
            failed: Seldom::default(),
            unnamed: Seldom::default(),
        }
    }

    /// Reads the header in which the load balancer at `addr` names the client. Returns whether there is one, and which client it names. A
    /// connection without one is refused, which is logged once in a while.
    pub(super) async fn introduce(&self, stream: &mut TcpStream, addr: PeerAddr) -> Option<Option<Origin>> {
        let header = async {
            tokio::select! {
                header = timeout(HEADER_TIMEOUT, proxy_header::read(stream)) => header.unwrap_or_else(|late| Err(late.into())),
                () = self.is_late() => Err(ErrorKind::UnexpectedEof.into()),
            }
        };
        let error = match header.await {
            Ok(origin) => return Some(origin),
            // Probes of load balancers connect and say nothing.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return None,
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                format!("no header of the PROXY protocol within {} s", HEADER_TIMEOUT.as_secs())
            }
            Err(error) => error.to_string(),
        };
        if let Some(times) = self.unnamed.due(Instant::now()) {
            tracing::warn!(address = %addr, error, times, "a connection was refused that no load balancer has introduced");
        }
        None
    }

    /// Shakes hands with the client at `addr`. `None` if that fails, which is logged once in a while.
    pub(super) async fn perform(&self, stream: TcpStream, addr: PeerAddr) -> Option<(TcpStream, TlsSession)> {
        let failure = match timeout(HANDSHAKE_TIMEOUT, self.accept(stream)).await {
            Ok(Ok(accepted)) => return Some(accepted),
            Ok(Err(Failure::Gone)) => return None,
            Ok(Err(Failure::Plain)) => {
                self.counts.count(Counter::RejectedByTls);
                if let Some(times) = self.plain.due(Instant::now()) {
                    tracing::warn!(client = %addr, times, "a client does not speak TLS on a port where it must");
                }
                return None;
            }
            Ok(Err(Failure::Tls(error))) => error.to_string(),
            Err(_) => format!("not done within {} s", HANDSHAKE_TIMEOUT.as_secs()),
        };
        self.counts.count(Counter::RejectedByTls);
        if let Some(times) = self.failed.due(Instant::now()) {
            tracing::warn!(client = %addr, error = failure, times, "a TLS handshake with a client has failed");
        }
        None
    }

    async fn accept(&self, mut stream: TcpStream) -> Result<(TcpStream, TlsSession), Failure> {
        let Some(tls) = &self.config.listen.tls else { return Err(Failure::Gone) };
        let mut first = [0];
        tokio::select! {
            biased;
            peeked = stream.peek(&mut first) => if !matches!(peeked, Ok(1..)) { return Err(Failure::Gone) },
            () = self.is_late() => return Err(Failure::Gone),
        }
        if first != [FIRST_BYTE] {
            // This is a courtesy: it does not matter whether the text arrives. It does if nothing is left to read.
            let _ = stream.try_read(&mut [0; 1024]);
            let _ = stream.write_all(b"-ERR this port speaks TLS, and this client does not\r\n").await;
            return Err(Failure::Plain);
        }
        // The semaphore is never closed.
        let _place = self.places.acquire().await;
        let (stream, connection) = TlsAcceptor::from(tls.current()).accept(stream).await.map_err(Failure::Tls)?.into_inner();
        Ok((stream, TlsSession::new(connection)))
    }
}

impl Handshakes {
    /// Waits until the process stops, and no longer waits for clients that have just connected.
    async fn is_late(&self) {
        // The sender lives longer than the worker.
        let mut stop = self.stop.clone();
        let newcomers = stop.wait_for(|stop| *stop != Stop::No).await.map_or(Duration::ZERO, |stop| stop.newcomers());
        let _ = timeout(newcomers, stop.wait_for(|stop| stop.newcomers().is_zero())).await;
    }
}

enum Failure {
    /// The client has gone without a word, or the process stops before it says one.
    Gone,
    /// The client speaks Redis's protocol without TLS.
    Plain,
    Tls(io::Error),
}

/// A load balancer sends the header at once. A lost packet is sent again after a second, and then after two more.
const HEADER_TIMEOUT: Duration = Duration::from_secs(4);

/// Clients themselves give up after a few seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// With clients a tenth of a second away, this is still more than a worker can compute.
const HANDSHAKES_MAX: usize = 256;
