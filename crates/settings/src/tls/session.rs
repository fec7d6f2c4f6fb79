//! The server's end of a client's TLS connection, without its socket: bytes go in and come out.

use std::io::{self, BufRead as _, Write as _};
use std::mem;

use bytes::BytesMut;
use tokio_rustls::rustls::ServerConnection;

/// A client's TLS connection after its handshake.
pub struct TlsSession {
    connection: ServerConnection,
    /// The client has said that it sends nothing more.
    is_over: bool,
    /// Encrypted bytes for the client, of which `sent` were sent.
    out: Vec<u8>,
    sent: usize,
    /// How many bytes of replies are in `out`.
    taken: usize,
}

impl TlsSession {
    /// Takes over `connection`, which may have received requests already: an empty [`receive`](Self::receive) returns them.
    pub fn new(connection: ServerConnection) -> Self {
        Self { connection, is_over: false, out: Vec::new(), sent: 0, taken: 0 }
    }

    /// Decrypts `wire`, which the client has sent, and appends the result to `into`. Returns whether the client may send more.
    ///
    /// # Errors
    /// The client breaks the protocol.
    pub fn receive(&mut self, mut wire: &[u8], into: &mut BytesMut) -> io::Result<bool> {
        loop {
            let mut reader = self.connection.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                let len = chunk.len();
                into.extend_from_slice(chunk);
                reader.consume(len);
            }
            if self.is_over || wire.is_empty() {
                return Ok(!self.is_over);
            }
            self.connection.read_tls(&mut wire)?;
            self.is_over = self.connection.process_new_packets().map_err(io::Error::other)?.peer_has_closed();
        }
    }

    /// Sends a part of `replies` by `send`, and returns its length when it was sent as a whole. After an error of `send`, the next call must
    /// begin with the same bytes. So a reply counts as written only when the kernel has all of it.
    ///
    /// # Errors
    /// Those of `send`.
    pub fn write(&mut self, replies: &[u8], mut send: impl FnMut(&[u8]) -> io::Result<usize>) -> io::Result<usize> {
        if self.taken == 0 {
            self.taken = self.connection.writer().write(replies)?;
            self.encrypt()?;
        }
        while self.sent < self.out.len() {
            match send(&self.out[self.sent..])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                sent => self.sent += sent,
            }
        }
        // An idle client keeps no buffer.
        (self.out, self.sent) = (Vec::new(), 0);
        Ok(mem::take(&mut self.taken))
    }

    /// Tells the client that the connection ends here, and not at an attacker's will. `send` need not send it: the client may be gone.
    pub fn close(&mut self, send: impl FnOnce(&[u8]) -> io::Result<usize>) {
        self.connection.send_close_notify();
        if self.encrypt().is_ok() {
            let _ = send(&self.out[self.sent..]);
        }
    }

    /// Moves what the connection has to send to `out`.
    fn encrypt(&mut self) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut self.out)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::io::Read as _;
    use std::sync::Arc;

    use rcgen::{CertificateParams, KeyPair};
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;
    use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig};

    use super::*;
    use crate::tls::{Part, provider};

    /// A client and its session after their handshake. The client's first request came with the end of it.
    fn connected() -> (ClientConnection, TlsSession) {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec!["weft".to_owned()]).unwrap().self_signed(&key).unwrap().der().clone();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let config = ServerConfig::builder_with_provider(provider(Part::Key).unwrap()).with_safe_default_protocol_versions().unwrap();
        let config = config.with_no_client_auth().with_single_cert(vec![certificate], PrivateKeyDer::Pkcs8(key.serialize_der().into()));
        let mut server = ServerConnection::new(Arc::new(config.unwrap())).unwrap();
        let config = ClientConfig::builder_with_provider(provider(Part::Key).unwrap()).with_safe_default_protocol_versions().unwrap();
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let mut client = ClientConnection::new(Arc::new(config), "weft".try_into().unwrap()).unwrap();
        client.writer().write_all(b"PING\r\n").unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let (mut sent, mut answered) = (Vec::new(), Vec::new());
            while client.wants_write() {
                client.write_tls(&mut sent).unwrap();
            }
            let mut sent = &sent[..];
            while !sent.is_empty() {
                server.read_tls(&mut sent).unwrap();
                server.process_new_packets().unwrap();
            }
            while server.wants_write() {
                server.write_tls(&mut answered).unwrap();
            }
            hear(&mut client, &answered);
        }
        (client, TlsSession::new(server))
    }

    /// What `wire` means to the client.
    fn hear(client: &mut ClientConnection, mut wire: &[u8]) -> Vec<u8> {
        let mut heard = Vec::new();
        while !wire.is_empty() {
            client.read_tls(&mut wire).unwrap();
            client.process_new_packets().unwrap();
            // It fails when there is nothing more for now.
            let _ = client.reader().read_to_end(&mut heard);
        }
        heard
    }

    #[test]
    fn a_request_may_come_with_the_end_of_the_handshake_and_an_end_after_it() {
        let (mut client, mut session) = connected();
        let mut input = BytesMut::new();
        assert!(session.receive(&[], &mut input).unwrap());
        assert_eq!(&input[..], b"PING\r\n");

        let mut wire = Vec::new();
        client.writer().write_all(b"QUIT\r\n").unwrap();
        client.send_close_notify();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        for byte in &wire[..wire.len() - 1] {
            assert!(session.receive(&[*byte], &mut input).unwrap());
        }
        assert!(!session.receive(&wire[wire.len() - 1..], &mut input).unwrap());
        assert_eq!(&input[..], b"PING\r\nQUIT\r\n");
        assert!(session.receive(&[0xFF; 50], &mut input).is_ok_and(|goes_on| !goes_on), "what follows the end is not looked at");
    }

    #[test]
    fn a_reply_counts_as_written_when_the_socket_has_all_of_it() {
        let (mut client, mut session) = connected();
        let replies: Vec<u8> = (0..300_000_u32).map(|number| number as u8).collect();
        let (mut wire, mut written, mut is_full) = (Vec::new(), 0, false);
        while written < replies.len() {
            let before = wire.len();
            let result = session.write(&replies[written..], |bytes| {
                is_full = !is_full;
                let taken = &bytes[..bytes.len().min(10_000)];
                if is_full {
                    wire.extend_from_slice(taken);
                }
                if is_full { Ok(taken.len()) } else { Err(io::ErrorKind::WouldBlock.into()) }
            });
            match result {
                Ok(more) => written += more,
                Err(error) => assert!(error.kind() == io::ErrorKind::WouldBlock && wire.len() - before <= 10_000),
            }
        }
        assert!(hear(&mut client, &wire) == replies);
        session.close(|bytes| {
            assert_eq!(hear(&mut client, bytes), [0; 0]);
            Ok(bytes.len())
        });
        assert!(client.process_new_packets().unwrap().peer_has_closed());
    }
}
