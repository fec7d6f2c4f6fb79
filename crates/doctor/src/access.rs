//! Chooses the remedy for a server that weft cannot use, by the way in which the attempt has failed.

use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{AskError, Unfit, UnfitShards};

use super::Finding;
use super::problems::{BUSY_SCRIPT, Problem, UNREACHABLE};

/// A failure to use a server, which carries its remedy to the doctor's report.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct AccessError {
    text: String,
    problem: &'static Problem,
    remedy: &'static str,
}

impl AccessError {
    /// `text` describes the `error` that an attempt to use `server` has had.
    pub fn new(text: String, error: &AskError, upstream: &UpstreamConfig, server: &NodeAddr) -> Self {
        let remedy = for_answer(error).unwrap_or_else(|| for_connection(error, upstream.at(server).tls.is_some()));
        Self { text, problem: problem(error), remedy }
    }

    pub(super) fn finding(&self) -> Finding {
        Finding { remedy: self.remedy, ..self.problem.found(&self.text) }
    }
}

/// The problem of a server whose answer is this `error`.
pub(super) fn problem(error: &AskError) -> &'static Problem {
    if error.is_busy() { &BUSY_SCRIPT } else { &UNREACHABLE }
}

/// The remedy for a server that weft has been using, and from which nothing comes in time.
pub const STALLED_REMEDY: &str = "check whether its process is frozen or swapping, or the network is cut; a long command or script also keeps \
    it from answering, and its SLOWLOG shows that afterwards";

/// The findings in an `error` that has kept the doctor from finding the shards.
pub(super) fn findings(error: &anyhow::Error) -> Vec<Finding> {
    let Some(unfit) = error.downcast_ref::<UnfitShards>() else {
        return vec![error.downcast_ref().map_or_else(|| UNREACHABLE.found(error.to_string()), AccessError::finding)];
    };
    let mut findings = Vec::new();
    for (server, error) in unfit.errors() {
        let remedy = for_answer(error).unwrap_or(UNREACHABLE.remedy);
        findings.push(AccessError { text: error.to_string(), problem: problem(error), remedy }.finding().at(server));
    }
    findings
}

/// The remedy for an `error` that is not one of the connection to the shard.
fn for_answer(error: &AskError) -> Option<&'static str> {
    Some(match error {
        _ if error.is_busy() => BUSY_SCRIPT.remedy,
        _ if error.is_login_refused() => {
            "put the server's password in `upstream.password` or `upstream.password_file`, and an ACL user in `upstream.username`; \
             unset them if the server needs none"
        }
        AskError::Redis(error) if error.code() == Some("NOPERM") => "give weft's user the rights that docs/reference/access.md lists",
        AskError::Unfit(Unfit::Layout(_)) => {
            "the configuration must fit the layout that the shards have stored, so follow the steps above; see docs/operate/reshard.md"
        }
        AskError::Unfit(Unfit::TooOld(_)) => "upgrade the server",
        AskError::Unfit(_) => "the server answers, but cannot be this shard, so follow the step above",
        AskError::Sentinels(..) | AskError::NoMaster(_) => "check that the sentinels run, and the settings under the shard's `sentinel`",
        AskError::NotRedis => "another program has this port: correct the address",
        _ => return None,
    })
}

fn for_connection(error: &AskError, has_tls: bool) -> &'static str {
    // The client library passes the errors of TLS on only as text.
    let text = error.to_string().to_lowercase();
    match error {
        AskError::Unresolved(_) | AskError::Nameless => "correct the host name, or check this machine's DNS",
        AskError::Redis(error) if error.is_connection_refusal() => "nothing listens at this port: start the server, or correct the address",
        AskError::Redis(_) if has_tls && text.contains("invalid peer certificate") => {
            "check that the server's certificate is valid, and fits `upstream.tls_ca_cert_file` and `upstream.tls_server_name`"
        }
        AskError::Redis(_) if has_tls && text.contains("alert") => {
            "the server has rejected the TLS handshake: check weft's certificate in `upstream.tls_cert_file` and `upstream.tls_key_file`"
        }
        // A plain server takes the handshake for the start of a command, and waits for the rest or rejects it.
        AskError::Redis(_) | AskError::TimedOut(_) if has_tls => {
            "if this port has no TLS, write redis:// in place of rediss://, or unset `upstream.tls`; otherwise check the firewall, and \
             whether the server wants a client certificate"
        }
        AskError::Redis(error) if error.is_connection_dropped() => "if this port has TLS, write rediss://, or set `upstream.tls: true`",
        AskError::TimedOut(_) => "check the address and the firewall, and that the server is not frozen",
        _ => UNREACHABLE.remedy,
    }
}
