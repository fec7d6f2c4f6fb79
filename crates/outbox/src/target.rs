//! The connection to Redis: a weft, or a single server.
//!
//! The relay recognizes a static shard of weft by its key `__weft:m`, so only if its user may read that key.

mod connection;

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use redis::{Cmd, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _, Pipeline, cmd};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use weft_redis::resp::{Value, elements};
use weft_settings::config::Secret;
use weft_settings::node_addr::split_scheme;
use weft_settings::tls::{ClientSettings, ClientTls, Flaw, Part, ShardName};

use self::connection::{Connection, Stream};
use crate::row::{self, Words};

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
    /// They cannot be used. The error repeats no value of the URL, since that may have a password.
    pub fn parse(url: &str, tls: ClientSettings) -> Result<Self> {
        let (is_tls, plain) = match split_scheme(url) {
            Some((is_tls, rest)) => (is_tls == Some(true), format!("redis://{rest}")),
            None => (false, url.to_owned()),
        };
        let info = plain.as_str().into_connection_info().map_err(|_| anyhow!("this is not the URL of a server"))?;
        if let (ConnectionAddr::Tcp(..), Some((_, query))) = (info.addr(), plain.split_once('?')) {
            check_query(query, is_tls)?;
        }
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

    /// The AUTH command, if there is a user or a password. Without it, a named user would get the rights of `default`.
    fn login(&self) -> Option<Cmd> {
        let settings = self.info.redis_settings();
        let mut auth = cmd("AUTH");
        auth.arg(settings.username());
        match &self.password {
            Some(password) => auth.arg(&*password.expose()),
            None => auth.arg(settings.password().or(settings.username().map(|_| ""))?),
        };
        Some(auth)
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
        let connected = TlsConnector::from(config).connect(name, stream).await;
        // The verifier's advice names the proxy's setting.
        Ok(Box::new(connected.map_err(|error| anyhow!(error.to_string().replace("tls_ca_cert_file", "--redis-ca-cert-file")))?))
    }
}

/// Other clients take TLS settings or the database from a URL's query, so an option must not be ignored.
fn check_query(query: &str, is_tls: bool) -> Result<()> {
    for option in query.split('&').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let is_met = name == "protocol" || is_tls && name == "ssl_cert_reqs" && matches!(value, "required" | "CERT_REQUIRED");
        ensure!(is_met, "the option `{name}` in the URL's query is not supported");
    }
    Ok(())
}

fn explain(flaw: Flaw) -> anyhow::Error {
    let file = match flaw.part {
        Part::Certificate => "the certificate",
        Part::Key => "the key",
        Part::Authorities => "the authorities",
    };
    anyhow!("{file}: {}", flaw.problem)
}

/// A connection. After an `Err` it may be inside a transaction, and must be dropped.
pub(crate) struct Target {
    connection: Connection,
    /// The database of the URL. It has the cursor, and each row begins in it.
    home: i64,
    /// The databases that this connection was able to select.
    databases: HashSet<i64>,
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
        timeout(CONNECT_TIMEOUT, Self::open(address)).await.context("Redis: no answer")?
    }

    async fn open(address: &RedisAddress) -> Result<Self> {
        let connection = Connection::new(address.dial().await.context("Redis")?);
        let home = address.info.redis_settings().db();
        let mut target = Self { connection, home, databases: HashSet::from([home]), has_conditions: None, learnt: HashSet::new() };
        if let Some(auth) = address.login() {
            target.call(&auth).await?;
        }
        target.refuse_shard().await?;
        if home != 0 {
            target.call(cmd("SELECT").arg(home)).await?;
        }
        Ok(target)
    }

    /// Fails if the server is a static shard of weft. It would take all keys, and weft would look for most of them elsewhere.
    ///
    /// A weft answers with an error. So does a server whose user may not read the key, which therefore passes.
    async fn refuse_shard(&mut self) -> Result<()> {
        let reply = self.connection.call(cmd("GET").arg(LAYOUT_KEY)).await?;
        ensure!(
            !matches!(Value::parse(&reply), Ok(Value::Bulk(_))),
            "Redis: this server is a shard of weft; give --redis the address of a weft. If it has all keys and no weft uses it any more, \
             as after a migration, run `weft reshard --upstream URL --forget` for it"
        );
        Ok(())
    }

    pub(crate) fn home(&self) -> i64 {
        self.home
    }

    /// Uses the connection, so that a firewall does not forget it. Unlike PING, UNWATCH is among the rights that a relay needs anyway.
    pub(crate) async fn keep_alive(&mut self) -> Result<()> {
        self.connection.call(&cmd("UNWATCH")).await.map(drop)
    }

    /// Why the server has no `database`, if it has none.
    ///
    /// Inside a transaction, such a SELECT would fail only when it runs, and the commands after it would write to the wrong database.
    pub(crate) async fn lacks_database(&mut self, database: i64) -> Result<Option<String>> {
        if self.databases.contains(&database) {
            return Ok(None);
        }
        let reply = self.connection.call(cmd("SELECT").arg(database)).await?;
        if let Some(error) = error_text(&reply).filter(|error| error.starts_with("ERR ")) {
            return Ok(Some(error));
        }
        checked(&reply)?;
        self.call(cmd("SELECT").arg(self.home)).await?;
        self.databases.insert(database);
        Ok(None)
    }

    /// The value of `key`. A transaction reads it, because a plain GET may be answered by a replica, or ignore a lock.
    pub(crate) async fn read(&mut self, key: &str) -> Result<Option<Vec<u8>>> {
        let reply = self.get_in_transaction(key, &cmd("EXEC")).await?;
        match checked(&reply)? {
            Value::Array(mut replies) if replies.len() == 1 => string(replies.remove(0)),
            _ => bail!(UNEXPECTED),
        }
    }

    /// Deletes the keys of `commands` one by one. A server that is full refuses every transaction, but still takes a DEL.
    pub(crate) async fn delete_singly(&mut self, commands: &[&Words]) -> Result<()> {
        let mut pipeline = Pipeline::new();
        for words in commands {
            if let Some(database) = row::selected(words) {
                pipeline.cmd("SELECT").arg(database);
                continue;
            }
            for key in &words[1..] {
                pipeline.add_command(Cmd::new()).arg(&words[0][..]).arg(&key[..]);
            }
        }
        for reply in self.connection.call_all(&pipeline).await? {
            checked(&reply)?;
        }
        Ok(())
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
        if let Some(error) = error_text(&reply) {
            let refused = errors(&queued).into_iter().next();
            return Ok(refused.map_or_else(|| outcome_of(error), |(index, error)| Outcome::NotQueued(index, error)));
        }
        if reply.starts_with(b"*-1") {
            return Ok(Outcome::Unmet);
        }
        let replies = elements(&reply).ok().flatten().context(UNEXPECTED)?;
        Ok(Outcome::Applied(errors(&replies)))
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
        let description = reply.items().and_then(<[Value]>::first).and_then(Value::items);
        let Some([_, _, flags, Value::Integer(first_key), _, _, categories, ..]) = description else { return Ok(false) };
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
            checked(&reply)?;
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
    async fn get_in_transaction(&mut self, key: &str, exec: &Cmd) -> Result<Bytes> {
        let mut pipeline = Pipeline::new();
        pipeline.cmd("GET").arg(key).add_command(exec.clone());
        let (queued, reply) = self.transaction(&pipeline).await?;
        for answer in queued {
            checked(&answer)?;
        }
        Ok(reply)
    }

    /// Sends MULTI, and then `pipeline`, which ends with EXEC. Returns the answers to the queued commands, and EXEC's.
    async fn transaction(&mut self, pipeline: &Pipeline) -> Result<(Vec<Bytes>, Bytes)> {
        // If MULTI were refused within the pipeline, the commands would run one by one, and without their condition.
        self.call(&cmd("MULTI")).await?;
        let mut replies = self.connection.call_all(pipeline).await?;
        let last = replies.pop().context(UNEXPECTED)?;
        Ok((replies, last))
    }

    async fn call(&mut self, command: &Cmd) -> Result<Value> {
        checked(&self.connection.call(command).await?)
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

fn checked(reply: &Bytes) -> Result<Value> {
    match error_text(reply) {
        Some(error) => bail!("Redis: {error}"),
        None => Value::parse(reply).ok().context(UNEXPECTED),
    }
}

fn errors(replies: &[Bytes]) -> Vec<(usize, String)> {
    replies.iter().enumerate().filter_map(|(index, reply)| Some((index, error_text(reply)?))).collect()
}

/// The text of an error, without the arguments that a server repeats for an unknown command.
fn error_text(reply: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(reply.strip_prefix(b"-")?);
    Some(text.split(", with args beginning with").next()?.trim_end().to_owned())
}

fn string(reply: Value) -> Result<Option<Vec<u8>>> {
    match reply {
        Value::Bulk(bytes) => Ok(Some(bytes.into())),
        Value::Null => Ok(None),
        Value::Error(error) => bail!("Redis: {}", String::from_utf8_lossy(&error)),
        _ => bail!(UNEXPECTED),
    }
}

fn lists(list: &Value, word: &str) -> bool {
    list.items().unwrap_or_default().iter().any(|item| item.text().is_some_and(|text| text == word))
}

/// Where weft stores its layout at each static shard, in database 0.
const LAYOUT_KEY: &str = "__weft:m";

const UNEXPECTED: &str = "Redis: an unexpected reply";

/// Longer than the name of any command.
const NAME_BYTES_MAX: usize = 64;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
