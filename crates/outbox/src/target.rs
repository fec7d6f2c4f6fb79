//! The connection to Redis: a weft, or a single server.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _, Pipeline, ProtocolVersion, RedisConnectionInfo,
    Value, cmd,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use weft_settings::config::Secret;
use weft_settings::tls::{ClientSettings, ClientTls, Flaw, Part, ShardName};

use crate::row::Words;

/// How to reach Redis, and how to log in.
#[derive(Clone)]
pub struct RedisAddress {
    info: ConnectionInfo,
    tls: Option<ClientSettings>,
    /// Replaces the password of `info`.
    password: Option<Secret>,
}

impl RedisAddress {
    /// Reads a URL, and checks the files of `tls`, which count for `rediss://`.
    ///
    /// # Errors
    /// They cannot be used. The error repeats nothing of the URL, since that may have a password.
    pub fn parse(url: &str, tls: ClientSettings) -> Result<Self> {
        let (is_tls, plain) = match url.split_once("://") {
            Some(("rediss" | "valkeys", rest)) => (true, format!("redis://{rest}")),
            Some(_) => (false, url.to_owned()),
            None => (false, format!("redis://{url}")),
        };
        let info = plain.into_connection_info().map_err(|_| anyhow!("this is not the URL of a server"))?;
        if is_tls {
            ClientTls::new(tls.clone()).map_err(explain)?;
        } else {
            let unused = ClientSettings { identity: None, ca_cert_file: None, server_name: ShardName::Host };
            ensure!(tls == unused, "certificates need a URL that begins with rediss://");
        }
        Ok(Self { info, tls: is_tls.then_some(tls), password: None })
    }

    /// Whether the URL had a password.
    pub fn has_password(&self) -> bool {
        self.info.redis_settings().password().is_some()
    }

    /// Logs in with `password` instead.
    pub fn set_password(&mut self, password: Secret) {
        self.password = Some(password);
    }

    fn login(&self) -> RedisConnectionInfo {
        let login = self.info.redis_settings().clone().set_protocol(ProtocolVersion::RESP2).set_skip_set_lib_name();
        match &self.password {
            Some(password) => login.set_password(password.expose()),
            None => login,
        }
    }

    async fn dial(&self) -> Result<Box<dyn Stream>> {
        let (host, port) = match self.info.addr() {
            ConnectionAddr::Tcp(host, port) => (host.as_str(), *port),
            ConnectionAddr::Unix(path) => return Ok(Box::new(UnixStream::connect(path).await?)),
            _ => bail!("this kind of address is not supported"),
        };
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        // Each new connection uses the current content of the files.
        let config = ClientTls::new(tls.clone()).map_err(explain)?.current();
        let name = tls.name_of(host).context("no certificate can have this host's name")?;
        Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
    }
}

fn explain(flaw: Flaw) -> anyhow::Error {
    let file = match flaw.part {
        Part::Certificate => "the certificate",
        Part::Key => "the key",
        Part::Authorities => "the authorities",
    };
    anyhow!("{file}: {}", flaw.problem)
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection. After an `Err` it may be inside a transaction, and must be dropped.
pub(crate) struct Target {
    connection: MultiplexedConnection,
    /// Drives the connection, and ends with it.
    _driver: JoinSet<()>,
    /// Whether EXEC takes conditions, once that is known.
    has_conditions: Option<bool>,
    /// The commands outside the command table that the server has described as writes of keys, in lower case.
    learnt: HashSet<Vec<u8>>,
}

/// The last write of a transaction, on whose condition all of it runs.
pub(crate) struct Swap<'a> {
    pub(crate) key: &'a str,
    /// What the key must hold. `None` if it must not exist.
    pub(crate) old: Option<&'a [u8]>,
    pub(crate) new: &'a str,
}

/// The end of a transaction. After an `Err` instead, it may or may not have been applied.
pub(crate) enum Outcome {
    /// With the errors of the commands that have failed, by their index.
    Applied(Vec<(usize, String)>),
    /// It is committed, but there are no replies.
    Committed,
    /// It is committed, but a shard may have lost its part.
    Torn(String),
    /// The key did not hold the old value, so nothing was applied.
    Unmet,
    /// The command with this index was not queued, so nothing was applied.
    NotQueued(usize, String),
    /// EXEC has returned another error.
    Failed(String),
}

impl Target {
    pub(crate) async fn connect(address: &RedisAddress) -> Result<Self> {
        let login = address.login();
        let connecting = async {
            let config = AsyncConnectionConfig::new().set_response_timeout(Some(REPLY_TIMEOUT));
            anyhow::Ok(MultiplexedConnection::new_with_config(&login, address.dial().await?, config).await?)
        };
        let (connection, driving) = timeout(CONNECT_TIMEOUT, connecting).await.context("Redis: no answer")?.context("Redis")?;
        let mut driver = JoinSet::new();
        driver.spawn(driving);
        let mut target = Self { connection, _driver: driver, has_conditions: None, learnt: HashSet::new() };
        target.refuse_shard().await?;
        Ok(target)
    }

    /// Fails if the server is a static shard of weft. It would take all keys, and weft would look for most of them elsewhere.
    ///
    /// A weft answers with an error. So does a server whose user may not read the key, which therefore passes.
    async fn refuse_shard(&mut self) -> Result<()> {
        let reply = self.connection.send_packed_command(cmd("GET").arg(LAYOUT_KEY)).await.map_err(broken)?;
        ensure!(!matches!(reply, Value::BulkString(_)), "Redis: this server is a shard of weft; give --redis the address of a weft");
        Ok(())
    }

    /// The value of `key`. A transaction reads it, because a plain GET may be answered by a replica, or ignore a lock.
    pub(crate) async fn read(&mut self, key: &str) -> Result<Option<Vec<u8>>> {
        let reply = self.get_in_transaction(key, &cmd("EXEC")).await?;
        match checked(reply)? {
            Value::Array(mut replies) if replies.len() == 1 => string(checked(replies.remove(0))?),
            _ => bail!(UNEXPECTED),
        }
    }

    /// Runs `commands` and `swap` as one transaction.
    pub(crate) async fn execute(&mut self, commands: &[&Words], swap: Option<Swap<'_>>) -> Result<Outcome> {
        let mut pipeline = Pipeline::with_capacity(commands.len() + 2);
        for words in commands {
            let mut command = Cmd::new();
            for word in *words {
                command.arg(&word[..]);
            }
            pipeline.add_command(command);
        }
        let mut exec = cmd("EXEC");
        if let Some(Swap { key, old, new }) = swap {
            pipeline.cmd("SET").arg(key).arg(new);
            if self.has_conditions(key).await? {
                match old {
                    Some(old) => exec.arg("IFEQ").arg(key).arg(old),
                    None => exec.arg("NX").arg(key),
                };
            } else if !self.watch(key, old).await? {
                return Ok(Outcome::Unmet);
            }
        }
        pipeline.add_command(exec);
        let (queued, reply) = self.transaction(&pipeline).await?;
        Ok(match (reply, errors(&queued).into_iter().next()) {
            (Value::Array(replies), _) => Outcome::Applied(errors(&replies)),
            (Value::Nil, _) => Outcome::Unmet,
            (_, Some((index, error))) => Outcome::NotQueued(index, error),
            (reply, None) => outcome_of(error_text(&reply).context(UNEXPECTED)?),
        })
    }

    /// Whether the server describes the command `name` as one that writes the keys that it names, and nothing more dangerous.
    pub(crate) async fn is_keyed_write(&mut self, name: &[u8]) -> Result<bool> {
        let name = name.to_ascii_lowercase();
        if self.learnt.contains(&name) {
            return Ok(true);
        }
        if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
            return Ok(false);
        }
        let reply = self.call(cmd("COMMAND").arg("INFO").arg(&name[..])).await?;
        let description = reply.as_sequence().and_then(<[Value]>::first).and_then(Value::as_sequence);
        let Some([_, _, flags, Value::Int(first_key), _, _, categories, ..]) = description else { return Ok(false) };
        let has_keys = *first_key > 0 || lists(flags, "movablekeys");
        let is_admitted = has_keys && lists(flags, "write") && !lists(flags, "admin") && !lists(categories, "@dangerous");
        if is_admitted {
            self.learnt.insert(name);
        }
        Ok(is_admitted)
    }

    async fn has_conditions(&mut self, key: &str) -> Result<bool> {
        if let Some(known) = self.has_conditions {
            return Ok(known);
        }
        let reply = self.get_in_transaction(key, cmd("EXEC").arg("XX").arg(key)).await?;
        let is_plain = error_text(&reply).is_some_and(|error| error.contains("wrong number of arguments"));
        if !is_plain {
            checked(reply)?;
        }
        Ok(*self.has_conditions.insert(!is_plain))
    }

    /// Watches `key` if it holds `expected`.
    async fn watch(&mut self, key: &str, expected: Option<&[u8]>) -> Result<bool> {
        self.call(cmd("WATCH").arg(key)).await?;
        let found = string(self.call(cmd("GET").arg(key)).await?)?;
        let is_unchanged = found.as_deref() == expected;
        if !is_unchanged {
            self.call(&cmd("UNWATCH")).await?;
        }
        Ok(is_unchanged)
    }

    /// The reply to `exec` after a GET of `key`.
    async fn get_in_transaction(&mut self, key: &str, exec: &Cmd) -> Result<Value> {
        let mut pipeline = Pipeline::new();
        pipeline.cmd("GET").arg(key).add_command(exec.clone());
        let (queued, reply) = self.transaction(&pipeline).await?;
        for answer in queued {
            checked(answer)?;
        }
        Ok(reply)
    }

    /// Sends MULTI, and then `pipeline`, which ends with EXEC. Returns the answers to the queued commands, and EXEC's.
    async fn transaction(&mut self, pipeline: &Pipeline) -> Result<(Vec<Value>, Value)> {
        // If MULTI were refused within the pipeline, the commands would run one by one, and without their condition.
        self.call(&cmd("MULTI")).await?;
        let mut replies = self.connection.send_packed_commands(pipeline, 0, pipeline.len()).await.map_err(broken)?;
        let last = replies.pop().context(UNEXPECTED)?;
        Ok((replies, last))
    }

    async fn call(&mut self, command: &Cmd) -> Result<Value> {
        checked(self.connection.send_packed_command(command).await.map_err(broken)?)
    }
}

/// What weft's errors say about a transaction: `docs/use/errors.md`.
fn outcome_of(error: String) -> Outcome {
    match error.split(' ').next() {
        Some("TXNPENDING" | "TXNUNCONFIRMED") => Outcome::Committed,
        Some("TXNTORN") => Outcome::Torn(error),
        Some("TXNUNKNOWN") if error.contains("may have lost its part") => Outcome::Torn(error),
        _ => Outcome::Failed(error),
    }
}

fn broken(error: redis::RedisError) -> anyhow::Error {
    anyhow!("Redis: {error}")
}

fn checked(reply: Value) -> Result<Value> {
    match error_text(&reply) {
        Some(error) => bail!("Redis: {error}"),
        None => Ok(reply),
    }
}

fn errors(replies: &[Value]) -> Vec<(usize, String)> {
    replies.iter().enumerate().filter_map(|(index, reply)| Some((index, error_text(reply)?))).collect()
}

fn error_text(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(format!("{} {}", error.code(), error.details().unwrap_or_default()))
}

fn string(reply: Value) -> Result<Option<Vec<u8>>> {
    match reply {
        Value::BulkString(bytes) => Ok(Some(bytes)),
        Value::Nil => Ok(None),
        _ => bail!(UNEXPECTED),
    }
}

fn lists(list: &Value, word: &str) -> bool {
    list.as_sequence().unwrap_or_default().iter().any(|item| match item {
        Value::SimpleString(text) => text == word,
        Value::BulkString(bytes) => bytes == word.as_bytes(),
        _ => false,
    })
}

/// Where weft stores its layout at each static shard.
const LAYOUT_KEY: &str = "__weft:m";

const UNEXPECTED: &str = "Redis: an unexpected reply";

/// Longer than the name of any command.
const NAME_BYTES_MAX: usize = 64;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than weft waits for a shard that fails over.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
