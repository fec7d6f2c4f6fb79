//! A script inside the guard of a chain (`guard.lua`), and what the reply to its call means.

use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use memchr::memmem;
use weft_redis::command::script::{Mentions, is_balanced, split};
use weft_redis::resp::{Request, ServerError, is_error};

use crate::protocol::lua_text::{code, digest, replace, wrapped};
use crate::protocol::path::Redirect;
use crate::protocol::{Batch, Script, memory};

/// A script that checks its locks itself. Its lines keep their numbers.
#[derive(Debug)]
pub struct Guarded {
    pub(super) text: Bytes,
    pub(super) digest: String,
    /// The digest of the script without the guard.
    inner: String,
    /// The script may call `redis.set_repl`.
    sets_replication: bool,
    /// When it was last sent to all shards.
    spread: Mutex<Option<Instant>>,
}

/// Why a step has not run.
pub(super) enum Stop {
    /// The server lacks its script.
    NoScript,
    /// A lock is in its way, or the step before it has not run.
    Blocked,
    /// The chain's holder has lost its locks.
    HoldLost,
    /// It begins with a read whose reply is too large to travel with those of writes.
    Withheld,
    Redirected(Redirect),
    /// The server has refused it with this error.
    Refused(Bytes),
    /// Its reply cannot be read, so it may have run after all.
    Unknown,
}

impl Guarded {
    /// Guards `script`. A text that could close the guard's function is replaced by a compile error, because the rest of it would run
    /// before the lock check, and outside its sandbox.
    pub fn new(script: &[u8]) -> Self {
        static HEAD: LazyLock<String> = LazyLock::new(|| code(include_str!("guard.lua")));
        let (_, own_code) = split(script);
        let script = if is_balanced(own_code) { script } else { UNBALANCED };
        // A function with `...` has one more local, and the script may need all that Lua allows.
        let open = if memmem::find(script, b"...").is_some() { "(function(...) " } else { "(function() " };
        let sets_replication = may_set_replication(own_code);
        let head = if sets_replication { HEAD.clone() } else { HEAD.replacen(RESET_REPLICATION, "", 1) };
        let text = Bytes::from([&wrapped(script, (head + open).as_bytes())[..], b"\nend)"].concat());
        Self { digest: digest(&text), text, inner: digest(script), sets_replication, spread: Mutex::default() }
    }

    /// The text that a server runs.
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// Whether the script may call `redis.set_repl`.
    pub fn may_set_replication(&self) -> bool {
        self.sets_replication
    }

    /// The script that runs the plain commands of `batch`.
    pub(super) fn of_commands(batch: &Batch) -> &'static Self {
        static SCRIPTS: LazyLock<[Guarded; 2]> =
            LazyLock::new(|| [Script::Guarded, Script::GuardedFull].map(|script| Guarded::new(script.text().as_bytes())));
        &SCRIPTS[usize::from(memory::needs_no_memory(batch))]
    }

    /// The script that fails if the server would refuse one of some commands. Here it must be able to write the baton.
    pub(super) fn of_vet() -> &'static Self {
        static VET: LazyLock<Guarded> = LazyLock::new(|| Guarded::new(Script::Vet.text().replacen("no-writes", "allow-oom", 1).as_bytes()));
        &VET
    }

    /// The request that lets a server cache it, unless that has just gone to all. A server never evicts what comes by SCRIPT LOAD.
    ///
    /// A long text, such as one with a sandbox, takes memory only at the shards where it is called.
    pub(super) fn load_if_due(&self) -> Option<Request> {
        if self.text.len() > SPREAD_BYTES_MAX {
            return None;
        }
        let mut spread = self.spread.lock().unwrap_or_else(PoisonError::into_inner);
        if spread.is_some_and(|then| then.elapsed() < Duration::from_secs(1)) {
            return None;
        }
        *spread = Some(Instant::now());
        Some(self.load())
    }

    /// The same request at any time.
    pub(super) fn load(&self) -> Request {
        Request::new(&[&b"EVAL"[..], &self.text, b"0"])
    }

    /// What the script would have answered without the guard, from the `reply` to a call with `token`.
    pub(super) fn read(&self, reply: &Bytes, token: &str) -> Result<Bytes, Stop> {
        if let Some(rest) = reply.strip_prefix(b"+").and_then(|status| status.strip_prefix(token.as_bytes())) {
            return Err(if rest.starts_with(b" lost") { Stop::HoldLost } else { Stop::Blocked });
        }
        if !is_error(reply) {
            return Ok(reply.clone());
        }
        // A script may make up any error. The guard marks one that it returns, and the server says where it has raised one.
        let mark = format!(" {token}");
        let has_run = memmem::find(reply, mark.as_bytes()).is_some() || memmem::find(reply, b" script: ").is_some();
        if !has_run && ServerError::NoScript.matches(reply) {
            return Err(Stop::NoScript);
        }
        if !has_run && let Some(redirect) = Redirect::parse(reply) {
            return Err(Stop::Redirected(redirect));
        }
        let unmarked = with_own_line(reply, &mark, &self.inner).unwrap_or_else(|| replace(reply, mark.as_bytes(), b""));
        Ok(replace(&unmarked, self.digest.as_bytes(), self.inner.as_bytes()))
    }
}

/// Whether `code` may call `redis.set_repl`.
fn may_set_replication(code: &[u8]) -> bool {
    if memmem::find(code, b"set_repl").is_some() {
        return true;
    }
    let mentions = Mentions::of(code);
    mentions.whole_api || mentions.globals
}

/// Restores an `error` that the guard has raised again: `text mark:7 script: …:1.` becomes `text script: …:7.`
fn with_own_line(error: &[u8], mark: &str, digest: &str) -> Option<Bytes> {
    let (text, rest) = error.split_at(memmem::find(error, mark.as_bytes())?);
    let rest = rest[mark.len()..].strip_prefix(b":")?;
    let (line, origin) = rest.split_at(rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
    let restored = match memmem::rfind(origin, b"@user_script:") {
        Some(at) => [text, &origin[..at], b"@user_script:", line, b".\r\n"].concat(),
        // The guard has returned the error of a killed script.
        None if origin == b"\r\n" => [text, b" script: ", digest.as_bytes(), b", on @user_script:", line, b".\r\n"].concat(),
        None => [text, origin].concat(),
    };
    Some(restored.into())
}

/// A statement of `guard.lua`. It would add 2 % to the cost of a short script.
const RESET_REPLICATION: &str = "redis.set_repl(redis.REPL_ALL)";

/// Stands for a script that no server would compile.
const UNBALANCED: &[u8] = b"return { err = 'ERR Error compiling script (new function): a block, bracket or string is not balanced' }";

/// The longest text that goes to shards which have not asked for it.
const SPREAD_BYTES_MAX: usize = 32 * 1024;
