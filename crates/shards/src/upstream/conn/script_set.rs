//! Brings weft's scripts to a server that lacks them.
//!
//! They are some hundred kilobytes, and a server computes the digest of each text that it gets. After its restart all proxies connect at
//! once. So one connection sends the scripts, and the others wait for that. Two empty scripts tell them how far it is: the *claim* is loaded
//! before all others, and the *marker* after them. Unlike a key, these need no slot, and a SCRIPT FLUSH takes them along.
//!
//! Newer versions of Valkey load nothing while their memory is full. They still run EVAL, so a call then [brings its text](by_text).

use std::time::Duration;
use std::{io, slice};

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weft_redis::resp::{Frame, Request, ServerError, Value};

use super::framed::FramedStream;

/// Scripts that are loaded together.
#[derive(Debug)]
pub struct ScriptSet {
    /// Asks for the claim, and loads it.
    claim: [Request; 2],
    /// The last one loads the marker.
    loads: Vec<Request>,
    /// Asks for the marker.
    question: Request,
}

impl ScriptSet {
    /// The scripts with these `texts`.
    pub fn new(texts: &[&str]) -> Self {
        let digest = |text: &str| sha1_smol::Sha1::from(text).digest().to_string();
        let (exists, load) = (|text| Request::new(&["SCRIPT", "EXISTS", &digest(text)]), |text| Request::new(&["SCRIPT", "LOAD", text]));
        let all = digest(&texts.concat());
        let (claim, marker) = (format!("-- weft loads {all}\n"), format!("-- weft scripts {all}\n"));
        Self {
            claim: [exists(&claim), load(&claim)],
            loads: texts.iter().copied().chain([marker.as_str()]).map(load).collect(),
            question: exists(&marker),
        }
    }

    /// Asks whether a server has all of them.
    pub(in crate::upstream) fn question(&self) -> &Request {
        &self.question
    }

    /// Whether `answer` to a SCRIPT EXISTS says that the server has the script.
    pub(in crate::upstream) fn is_yes(answer: &Bytes) -> bool {
        answer == "*1\r\n:1\r\n"
    }

    /// Loads the scripts on `wire`, unless another connection has begun that and ends within `patience`.
    pub(in crate::upstream) async fn load(&self, wire: &mut FramedStream, patience: Duration) -> io::Result<()> {
        let start = Instant::now();
        let claimed = wire.exchange(&self.claim).await?;
        if claimed.last().is_some_and(|loaded| ServerError::Oom.matches(loaded)) {
            return Ok(());
        }
        let is_claimed = claimed.first().is_some_and(Self::is_yes);
        while is_claimed && start.elapsed() < patience {
            sleep((start.elapsed() / 2).min(PAUSE_MAX)).await;
            if wire.exchange(slice::from_ref(&self.question)).await?.iter().any(Self::is_yes) {
                return Ok(());
            }
        }
        wire.exchange(&self.loads).await.map(drop)
    }
}

/// `call`, an EVALSHA or EVALSHA_RO, with the script's `text` in place of its digest.
pub fn by_text(call: &impl Frame, text: &[u8]) -> Request {
    let call = Value::parse(&call.pieces().concat().into()).unwrap_or(Value::Null);
    let mut words = Vec::from_iter(call.items().into_iter().flatten().filter_map(Value::text).map(|word| &word[..]));
    if let [verb, script, ..] = &mut words[..] {
        *verb = if verb.eq_ignore_ascii_case(b"EVALSHA_RO") { b"EVAL_RO" } else { b"EVAL" };
        *script = text;
    }
    Request::new(&words)
}

/// The longest time between two questions.
const PAUSE_MAX: Duration = Duration::from_millis(100);
