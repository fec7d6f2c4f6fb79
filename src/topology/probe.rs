//! Whether a server runs weft's scripts. INFO does not tell, so the control plane tries one, in the way that the steps take.

use std::time::{Duration, Instant};

use futures::future::join;
use redis::aio::MultiplexedConnection;
use redis::{RedisError, Value};

use super::facts::ServerFacts;

/// What the last try at a server has shown.
#[derive(Clone, Default)]
pub(super) struct Probe {
    /// The run of the server that has carried the script out, and when.
    proven: Option<(String, Instant)>,
    refusal: Option<String>,
}

impl Probe {
    /// Tries again on `connection`, unless this `run` of the server has carried the script out of late.
    pub(super) async fn renew(&mut self, connection: &MultiplexedConnection, run: &str) {
        if self.proven.as_ref().is_some_and(|(proven, at)| proven == run && at.elapsed() < PROOF_AGE_MAX) {
            return;
        }
        let call = async |name, args: [&str; 2]| redis::cmd(name).arg(&args).query_async::<Value>(&mut connection.clone()).await;
        let digest = sha1_smol::Sha1::from(SCRIPT).digest().to_string();
        match join(call("SCRIPT", ["LOAD", SCRIPT]), call("EVALSHA", [&digest, "0"])).await {
            (Ok(_), Ok(_)) => *self = Self { proven: Some((run.to_owned(), Instant::now())), refusal: None },
            (Err(error), _) | (_, Err(error)) if is_for_good(&error) => {
                *self = Self { proven: None, refusal: error.detail().map(|text| format!("{text:.100}").replace(char::is_control, " ")) }
            }
            // The server is busy, loading or gone.
            _ => {}
        }
    }

    /// `facts` with the result.
    pub(super) fn complete(&self, facts: ServerFacts) -> ServerFacts {
        ServerFacts { script_refusal: self.refusal.clone(), ..facts }
    }
}

/// Whether `error` says that the command is forbidden or missing, or that Valkey has no engine for Lua.
fn is_for_good(error: &RedisError) -> bool {
    let says = |words| error.detail().is_some_and(|text| text.contains(words));
    error.code() == Some("NOPERM") || ["unknown command", "unknown subcommand", "scripting engine"].into_iter().any(says)
}

const SCRIPT: &str = "#!lua flags=no-writes\nreturn 1";

/// After so long, weft notices that a right was taken away.
const PROOF_AGE_MAX: Duration = Duration::from_secs(60);
