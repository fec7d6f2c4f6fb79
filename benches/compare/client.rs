//! A blocking connection for the requests that are not measured: filling, asking, probing. It speaks the protocol itself, because some
//! targets refuse the greeting of a client library (HELLO, CLIENT SETINFO).

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail};
use redis::{FromRedisValue, Value};

/// The time-out of a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// One connection, one request at a time or a pipeline of them.
pub(crate) struct Client {
    stream: BufReader<TcpStream>,
    parser: redis::Parser,
}

impl Client {
    /// Connects; nothing is sent.
    pub(crate) fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        Self::connect_patiently(address, REPLY_TIMEOUT)
    }

    /// Connects with a time-out of `patience` for each reply.
    pub(crate) fn connect_patiently(address: SocketAddr, patience: Duration) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(patience))?;
        Ok(Self { stream: BufReader::new(stream), parser: redis::Parser::new() })
    }

    /// Sends bytes that are already encoded requests.
    pub(crate) fn send(&mut self, requests: &[u8]) -> anyhow::Result<()> {
        self.stream.get_mut().write_all(requests).context("closes the connection")
    }

    /// Reads the next reply. An error reply becomes an error with its text.
    pub(crate) fn receive(&mut self) -> anyhow::Result<Value> {
        let value = self.parser.parse_value(&mut self.stream);
        match value {
            Ok(Value::ServerError(error)) => bail!("{} {}", error.code(), error.details().unwrap_or_default()),
            Ok(value) => Ok(value),
            Err(error) if error.is_io_error() => bail!(if error.is_timeout() { "does not answer" } else { "closes the connection" }),
            Err(error) => bail!(error.to_string()),
        }
    }

    /// Reads the next reply, which may be an error.
    pub(crate) fn skip(&mut self) -> anyhow::Result<()> {
        Ok(self.parser.parse_value(&mut self.stream).map(drop)?)
    }

    /// Sends one request and reads its reply.
    pub(crate) fn call(&mut self, arguments: &[&str]) -> anyhow::Result<Value> {
        let mut command = redis::Cmd::new();
        command.arg(arguments);
        self.send(&command.get_packed_command())?;
        self.receive()
    }

    /// Sends one request and converts its reply to a `T`.
    pub(crate) fn call_as<T: FromRedisValue>(&mut self, arguments: &[&str]) -> anyhow::Result<T> {
        redis::from_redis_value(self.call(arguments)?).map_err(|error| anyhow::anyhow!("{error}"))
    }
}
