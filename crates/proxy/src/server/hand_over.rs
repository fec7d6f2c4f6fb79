//! How a new weft takes the listening sockets over from the one that serves, so that no client finds a port closed.
//!
//! The old weft listens on the unix socket that `hand_over` names:
//!
//! | the new weft | the old weft |
//! |---|---|
//! | is ready except for its listening sockets, and connects | |
//! | [`ASKS`] | [`SOCKET`] or [`LENT_SOCKET`] with a descriptor for each listening socket, then [`ALL_SENT`] |
//! | accepts clients, and says so by [`SERVES`] | [`GIVES_WAY`]; accepts no more, and drains |
//!
//! Both use the same sockets, so a connection in a queue is accepted by one of them. If the new weft fails before it serves, the old one goes
//! on. If the old one dies meanwhile, the new one goes on. The `hand_over` socket is among the sockets: a third weft that connects meanwhile is
//! answered by the one that goes on.
//!
//! A descriptor is worth as much as the port, so only processes of the same user, and of root, get any.
//!
//! If no weft runs, the new one simply starts. `listen` and `admin` may change, unless a new address overlaps an old one, as `0.0.0.0:6380`
//! overlaps `127.0.0.1:6380`.

use std::fs::Permissions;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, bail};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::geteuid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::sockets::{Listening, ListeningSockets};

/// The weft that serves until this one does.
pub(super) struct Predecessor(UnixStream);

impl Predecessor {
    /// Whether a weft may listen at `path`. It does not notice the question: the kernel refuses a datagram socket there for its type.
    pub(super) fn exists(path: &str) -> bool {
        let connected = UnixDatagram::unbound().and_then(|socket| socket.connect(path));
        !connected.is_err_and(|error| is_vacant(&error))
    }

    /// Adds the sockets of the weft that listens at `path` to `sockets`. `None` if there is no such weft.
    ///
    /// # Errors
    /// It does not hand its sockets over. It goes on to serve.
    pub(super) async fn ask(path: &str, sockets: &mut ListeningSockets) -> Result<Option<Self>> {
        let mut stream = match UnixStream::connect(path).await {
            Ok(stream) => stream,
            Err(error) if is_vacant(&error) => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot connect to {path} (`hand_over`)")),
        };
        let received = timeout(PATIENCE, async {
            stream.write_u8(ASKS).await?;
            while let Some(listening) = receive(&stream).await? {
                sockets.inherit(listening);
            }
            io::Result::Ok(())
        });
        received.await.unwrap_or_else(|late| Err(late.into())).context("the weft that serves does not hand its sockets over")?;
        Ok(Some(Self(stream)))
    }

    /// Tells it that this process serves, and waits until it gives way.
    ///
    /// # Errors
    /// It goes on to serve, because it has waited for too long.
    pub(super) async fn replace(mut self) -> Result<()> {
        let answer = async {
            self.0.write_u8(SERVES).await?;
            self.0.read_u8().await
        };
        match timeout(PATIENCE, answer).await {
            Ok(Ok(GIVES_WAY)) => Ok(()),
            // It has ended by itself.
            Ok(Err(_)) => Ok(()),
            Ok(Ok(_)) | Err(_) => bail!("the weft that served before has waited for too long, and goes on"),
        }
    }
}

/// Whether connecting has failed because there is no socket, or only the file that a killed process has left.
fn is_vacant(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
}

/// Adds the remedy to `error`, if an address is in use because no hand-over has taken place at `path`.
pub(super) fn explain(error: Error, path: Option<&str>, takes_over: bool) -> Error {
    let is_in_use = error.downcast_ref::<io::Error>().is_some_and(|cause| cause.kind() == ErrorKind::AddrInUse);
    match path {
        Some(path) if is_in_use && takes_over && !Predecessor::exists(path) => anyhow!(
            "{error:#}; --take-over has found no weft at {path}. If the one that serves was started without this `hand_over`, stop it first"
        ),
        Some(path) if is_in_use && !takes_over && Predecessor::exists(path) => {
            anyhow!("{error:#}; to replace the weft that serves, pass --take-over")
        }
        _ => error,
    }
}

/// Listens for the next weft.
///
/// # Errors
/// Another weft listens there, or the file cannot be created.
pub(super) fn bind(path: &str, sockets: &mut ListeningSockets) -> Result<UnixListener> {
    let mut listen = || {
        let listener = UnixListener::from_std(OwnedFd::from(sockets.unix(path)?).into())?;
        std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
        io::Result::Ok(listener)
    };
    listen().with_context(|| format!("cannot listen on {path} (`hand_over`)"))
}

/// Hands `sockets` over to each weft that asks for them on `listener`. Ends when one of them serves.
pub(super) async fn give_way(listener: Option<UnixListener>, sockets: &ListeningSockets) {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        match hand_over(&mut stream, sockets).await {
            Ok(()) => return tracing::info!("another weft has taken over"),
            Err(error) => tracing::warn!(%error, "another weft has not taken over; this one goes on"),
        }
        sockets.set_shared(false);
        // It may be gone.
        let _ = stream.write_u8(GOES_ON).await;
    }
}

async fn hand_over(stream: &mut UnixStream, sockets: &ListeningSockets) -> io::Result<()> {
    must_be_of_this_user(stream)?;
    must_say(stream, ASKS).await?;
    // From now on the other weft may serve, whatever happens to this one.
    sockets.set_shared(true);
    timeout(PATIENCE, async {
        for listening in sockets.all() {
            send(stream, listening).await?;
        }
        stream.write_u8(ALL_SENT).await
    })
    .await??;
    must_say(stream, SERVES).await?;
    stream.write_u8(GIVES_WAY).await
}

async fn must_say(stream: &mut UnixStream, expected: u8) -> io::Result<()> {
    match timeout(PATIENCE, stream.read_u8()).await?? {
        said if said == expected => Ok(()),
        _ => Err(io::Error::other("it asks for something that this weft does not know")),
    }
}

/// Checks that the process at the other end may do what this one may do.
fn must_be_of_this_user(stream: &UnixStream) -> io::Result<()> {
    let user = stream.peer_cred()?.uid();
    if user == geteuid().as_raw() || user == 0 { Ok(()) } else { Err(io::Error::other(format!("it belongs to user {user}"))) }
}

async fn send(stream: &UnixStream, listening: &Listening) -> io::Result<()> {
    stream
        .async_io(Interest::WRITABLE, || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut rights = SendAncillaryBuffer::new(&mut space);
            let descriptors = [listening.socket.as_fd()];
            let kind = if listening.is_lent { LENT_SOCKET } else { SOCKET };
            rights.push(SendAncillaryMessage::ScmRights(&descriptors));
            // Rust programs ignore SIGPIPE, so a closed peer is only an error.
            sendmsg(stream, &[IoSlice::new(&[kind])], &mut rights, SendFlags::empty())?;
            Ok(())
        })
        .await
}

/// The next socket. `None` after the last one.
async fn receive(stream: &UnixStream) -> io::Result<Option<Listening>> {
    stream
        .async_io(Interest::READABLE, || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let (mut rights, mut said) = (RecvAncillaryBuffer::new(&mut space), [0]);
            let received = recvmsg(stream, &mut [IoSliceMut::new(&mut said)], &mut rights, RecvFlags::empty())?;
            let mut sockets = rights.drain().filter_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
                _ => None,
            });
            match (received.bytes, said, sockets.next()) {
                (1, [kind @ (SOCKET | LENT_SOCKET)], Some(socket)) => {
                    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
                    Ok(Some(Listening { socket: socket.into(), is_lent: kind == LENT_SOCKET }))
                }
                (1, [ALL_SENT], None) => Ok(None),
                _ => Err(io::Error::other("it refuses")),
            }
        })
        .await
}

/// The new weft asks for the sockets. Another form of the conversation would begin with another byte.
const ASKS: u8 = b'1';
/// A listening socket comes with this byte.
const SOCKET: u8 = b's';
/// The same for a socket that systemd has opened.
const LENT_SOCKET: u8 = b'l';
const ALL_SENT: u8 = b'.';
/// The new weft accepts clients.
const SERVES: u8 = b'!';
/// The old weft accepts no more clients.
const GIVES_WAY: u8 = b'y';
/// The old weft goes on to serve.
const GOES_ON: u8 = b'n';

/// Each step takes milliseconds.
const PATIENCE: Duration = Duration::from_secs(10);

/// Before the next attempt when no connection can be accepted: the process may have run out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
