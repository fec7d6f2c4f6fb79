//! The configuration without a file: `--upstream`, and a variable for each other key.
//!
//! They become the text of a `proxy.yaml`, so that the same defaults and checks hold. Its values are `${NAME}`, and so need no quoting.

use std::collections::BTreeMap;

use redis::{ConnectionAddr, IntoConnectionInfo as _};
use serde_json::{Value, json};

use super::expansion::escape;
use super::variables::{self, has_variable, variable};
use super::{Config, ConfigError, UpstreamConfig};
use crate::node_addr::{NodeAddr, split_scheme};

/// The variable that stands for `--upstream`.
pub const UPSTREAM_VARIABLE: &str = "WEFT_UPSTREAM";

const SEVERAL_SERVERS_REMEDY: &str = "if all are new and empty, list them under `topology.static` in a file for --config. If one has keys \
    or has had a weft, name only that one, and add each other by `weft reshard --upstream URL --add NAME=HOST:PORT`";

/// What the command line and the environment say.
pub struct Sidecar {
    /// One server, or nodes of a cluster.
    pub servers: Vec<NodeAddr>,
    /// All keys but `topology`.
    settings: Value,
    /// The options that keys come from. The other keys come from their variables.
    options: BTreeMap<&'static str, &'static str>,
    has_password_in_url: bool,
}

impl Sidecar {
    /// Reads the environment. The values of `--upstream`, `--listen` and `--admin` replace their variables.
    pub fn read(upstream: &[String], listen: &[String], admin: Option<&str>) -> Result<Self, ConfigError> {
        let mut this = Self { servers: Vec::new(), settings: json!({}), options: BTreeMap::new(), has_password_in_url: false };
        for name in variables::names() {
            this.refer_to(&name)?;
        }
        let listen = this.list("listen", "--listen", listen);
        if !listen.is_empty() {
            this.settings["listen"] = json!(listen);
        }
        if let Some(admin) = admin {
            this.options.insert("admin", "--admin");
            this.settings["admin"] = json!(admin);
        }
        let urls = this.list("upstream", "--upstream", upstream);
        if urls.is_empty() {
            return Err(ConfigError::new("--upstream", None, "", "no server is named".into(), "name one, or a file with --config".into()));
        }
        for url in urls {
            this.add(&url).map_err(|(problem, remedy)| this.error(problem, remedy))?;
        }
        Ok(this)
    }

    /// The one server that `option` names by `url`. Of the environment it takes only its password, from `password_variable`.
    pub fn of_option(option: &'static str, url: &str, password_variable: &str) -> Result<Self, ConfigError> {
        let options = BTreeMap::from([("upstream", option)]);
        let mut this = Self { servers: Vec::new(), settings: json!({}), options, has_password_in_url: false };
        if std::env::var_os(password_variable).is_some() {
            this.settings["upstream"]["password"] = json!(format!("${{{password_variable}}}"));
        }
        let reword = |remedy: &str| if remedy.contains("_PASSWORD") { format!("set {password_variable}") } else { remedy.to_owned() };
        this.add(url).map_err(|(problem, remedy)| this.error(problem, &reword(remedy)))?;
        Ok(this)
    }

    /// The configuration for a cluster with these seeds, or else for the one server.
    pub fn config(&self, is_cluster: bool) -> Result<Config, ConfigError> {
        let mut settings = self.settings.clone();
        settings["topology"] = match &self.servers[..] {
            seeds if is_cluster => json!({"cluster": {"seeds": seeds}}),
            [server] => json!({"static": {"shards": [{"name": "main", "address": server}]}}),
            _ => return Err(self.error("several servers that are no cluster", SEVERAL_SERVERS_REMEDY)),
        };
        Config::parse(&format!("{settings:#}"), "").map_err(|error| self.trace(error))
    }

    /// An `error` about keys of a file, as one about options and variables.
    pub fn trace(&self, error: ConfigError) -> ConfigError {
        error.reworded(with_variables).traced("without a file", |key| (None, self.origin(key)))
    }

    /// A `text` about the servers, with variables in place of the keys that it quotes.
    pub fn reword(text: &str) -> String {
        with_variables("upstream", text)
    }

    /// Which variable to change when `server` refuses the login of `upstream`.
    pub fn login_remedy(&self, upstream: &UpstreamConfig, server: &NodeAddr) -> String {
        if self.has_password_in_url {
            return format!("correct the user and the password in `{UPSTREAM_VARIABLE}`, or remove them if the server needs none");
        }
        Self::reword(&upstream.login_remedy(server))
    }

    /// An error about the servers.
    pub fn error(&self, problem: &str, remedy: &str) -> ConfigError {
        ConfigError::new(&self.origin("upstream"), None, "", problem.to_owned(), remedy.to_owned())
    }

    /// The option or the variable of `key`.
    fn origin(&self, key: &str) -> String {
        let key = key.split('[').next().unwrap_or_default();
        self.options.get(key).map_or_else(|| variable(key), |option| (*option).to_owned())
    }

    /// The values of `key`, from its `option` if they are `given`.
    fn list(&mut self, key: &'static str, option: &'static str, given: &[String]) -> Vec<String> {
        let text = if given.is_empty() { std::env::var(self.origin(key)).unwrap_or_default() } else { given.join(",") };
        self.options.extend(given.first().map(|_| (key, option)));
        text.split(',').map(str::trim).filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }

    /// Sets the key that the variable `name` stands for, if any.
    fn refer_to(&mut self, name: &str) -> Result<(), ConfigError> {
        let Some(key) = variables::key_of(name) else { return Ok(()) };
        if !has_variable(&key) {
            return Err(ConfigError::new("without a file", None, name, "unknown key".to_owned(), variables::unknown(name)));
        }
        let place = match key.split_once('.') {
            Some((section, key)) => &mut self.settings[section][key],
            None => &mut self.settings[&key],
        };
        *place = json!(format!("${{{name}}}"));
        Ok(())
    }

    /// Adds the server at `url`. An error repeats nothing of it, because it may hold a password.
    fn add(&mut self, url: &str) -> Result<(), (&'static str, &'static str)> {
        let wrong = ("not the URL of a server", "write it as redis://host:6379, or rediss://user@host:6379 for TLS and a user");
        let (is_tls, rest) = split_scheme(url).ok_or(wrong)?;
        if rest.contains('?') {
            return Err(("the URL has a query, and weft takes no options there", "remove it; rediss:// always checks the certificate"));
        }
        let read = format!("redis://{rest}").into_connection_info().ok().filter(|_| !rest.contains('#')).ok_or(wrong)?;
        let (ConnectionAddr::Tcp(host, port), login) = (read.addr(), read.redis_settings()) else { return Err(wrong) };
        if login.db() != 0 {
            return Err(("the URL names a database", "remove it; each client selects its own"));
        }
        if login.password().is_some() && self.options.contains_key("upstream") {
            return Err(("other users can read a password there", "set WEFT_UPSTREAM_PASSWORD or WEFT_UPSTREAM_PASSWORD_FILE"));
        }
        let (username, password) = (login.username().map(escape), login.password().map(escape));
        for (key, value) in [("tls", json!(is_tls)), ("username", json!(username)), ("password", json!(password))] {
            if !value.is_null() && ![&Value::Null, &value].contains(&&std::mem::replace(&mut self.settings["upstream"][key], value.clone()))
            {
                return Err(("another URL or a variable sets TLS, the user or the password too", "set each of them in one place"));
            }
        }
        self.has_password_in_url |= login.password().is_some();
        self.servers.push(NodeAddr::new(host, *port).filter(|_| !host.contains('$')).ok_or(wrong)?);
        Ok(())
    }
}

/// `text` with variables in place of the keys that it quotes. A key of `section` may be quoted without that.
fn with_variables(section: &str, text: &str) -> String {
    let mut parts = Vec::from_iter(text.split('`').map(str::to_owned));
    for quoted in parts.iter_mut().skip(1).step_by(2) {
        let name = quoted.split(": ").next().unwrap_or_default();
        if let Some(key) = [format!("{section}.{name}"), name.to_owned()].into_iter().find(|key| has_variable(key)) {
            *quoted = format!("{}{}", variable(&key), quoted[name.len()..].replace(": ", "="));
        }
    }
    parts.join("`").replace("remove the line", "unset it")
}
