//! The texts of scripts and functions. MONITOR shows only a digest or a name, unless it has seen them loaded.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use memchr::memmem;
use weft_advise::digest;
use weft_redis::command::script::Analysis;
use weft_redis::resp::{Request, Value};

use super::compare::field;
use super::link::{Endpoint, Link};
use super::step::{Call, Doubt, can_set_expiry};

#[derive(Default)]
pub(super) struct Scripts {
    /// By digest, or by the name of the function.
    known: HashMap<Bytes, Script>,
    text_bytes: usize,
    /// The digests that the log calls by EVALSHA.
    called: BTreeSet<Bytes>,
    /// The libraries of functions to load before the first request.
    pub(super) libraries: Vec<Bytes>,
    /// The functions that the reference has now.
    pub(super) functions: HashSet<Bytes>,
}

#[derive(Default)]
struct Script {
    text: Option<Bytes>,
    /// Whether some line of the log loads it.
    is_in_log: bool,
    /// Whether both sides have it now.
    is_loaded: bool,
    /// What can make its result vary, by all its calls in the log.
    doubt: Option<Doubt>,
    draws_numbers: bool,
    reads_hashes: bool,
    /// Whether its text proves that it sets no expiry.
    sets_no_expiry: bool,
    /// How the names begin that it writes without declaring them.
    undeclared: BTreeSet<Bytes>,
}

/// What a call needs before it can be sent.
pub(super) enum Need {
    Nothing,
    Load(Bytes),
    /// Its text, which is not known.
    Text,
}

/// A library of functions at a server.
pub(super) struct Library {
    pub(super) name: Bytes,
    code: Bytes,
    pub(super) functions: Vec<Bytes>,
}

impl Scripts {
    /// Learns from `call`, in a pass before the replay.
    pub(super) fn survey(&mut self, call: &Call) {
        if let Some(script) = loaded_text(call).and_then(|text| self.add(text)) {
            script.is_in_log = true;
        }
        let Some(name) = &call.script else { return };
        let Some(script) = self.entry(name) else { return };
        script.doubt = script.doubt.or_else(|| call.inner.iter().find_map(Call::varying_result));
        script.reads_hashes |= call.inner.iter().any(|command| command.name() == "hgetall");
        for (key, _) in call.inner.iter().filter(|command| command.is_write()).flat_map(|command| &command.keys) {
            if script.undeclared.len() < STEMS_MAX && !call.keys.iter().any(|(declared, _)| declared == key) {
                script.undeclared.insert(Bytes::copy_from_slice(stem(&key.1)));
            }
        }
        if call.name().starts_with("evalsha") {
            self.called.insert(name.clone());
        }
    }

    /// Reads a script or a library from `path`, or one from each file of that folder.
    pub(super) fn read(&mut self, path: &Path) -> Result<()> {
        let unreadable = || format!("cannot read {}", path.display());
        if path.is_dir() {
            for entry in std::fs::read_dir(path).with_context(unreadable)? {
                let path = entry.with_context(unreadable)?.path();
                if path.is_file() {
                    self.read(&path)?;
                }
            }
            return Ok(());
        }
        let text = std::fs::read(path).with_context(unreadable)?;
        let first_line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if first_line.starts_with(b"#!") && memmem::find(first_line, b" name=").is_some() {
            self.libraries.push(text.into());
        } else {
            // `redis-cli script load "$(cat FILE)"` drops the last line break.
            self.add(text.trim_ascii_end());
            self.add(&text);
        }
        Ok(())
    }

    /// Asks the recorded server for its functions, and for the missing scripts. Only some servers have SCRIPT SHOW.
    pub(super) async fn fetch(&mut self, server: &Endpoint) -> Result<()> {
        let mut link = Link::new(&Rc::new(server.clone()));
        self.libraries.extend(libraries(&mut link).await?.into_iter().map(|library| library.code));
        let missing = self.called.iter().filter(|digest| self.known.get(*digest).is_some_and(|script| script.text.is_none()));
        let questions = Vec::from_iter(missing.map(|digest| (0, Request::new(&[&b"SCRIPT"[..], b"SHOW", digest]))));
        for text in link.ask(questions).await?.iter().filter_map(Value::text) {
            self.add(text);
        }
        Ok(())
    }

    /// What `call` needs. The caller must then load the text, or send the call.
    pub(super) fn need(&mut self, call: &Call) -> Need {
        match (call.name(), &call.script) {
            ("script|flush", _) => self.known.values_mut().for_each(|script| script.is_loaded = false),
            ("script|load", _) => self.note_loaded(digest(call.request.arg(2)).as_bytes()),
            ("eval" | "eval_ro", Some(digest)) => self.note_loaded(digest),
            (_, Some(name)) if call.is_function() && !self.functions.contains(name) => return Need::Text,
            ("evalsha" | "evalsha_ro", Some(digest)) => {
                let Some(script) = self.known.get_mut(digest) else { return Need::Text };
                // A call without commands got NOSCRIPT, if its client has loaded the script afterwards.
                if script.is_loaded || script.is_in_log && call.inner.is_empty() {
                    return Need::Nothing;
                }
                script.is_loaded = script.text.is_some();
                return script.text.clone().map_or(Need::Text, Need::Load);
            }
            _ => {}
        }
        Need::Nothing
    }

    /// What can make the result of `call` vary, if it is a script.
    pub(super) fn doubt(&self, call: &Call) -> Option<Doubt> {
        let script = self.known.get(call.script.as_ref()?);
        let of_any_call = script.and_then(|script| script.doubt);
        self.chance(call).or_else(|| call.inner.iter().find_map(Call::varying_result)).or(of_any_call)
    }

    /// Whether `call` is a script whose effects must be looked at before anything else runs: it may set an expiry, or its result may vary.
    pub(super) fn runs_alone(&self, call: &Call) -> bool {
        let Some(name) = &call.script else { return false };
        let sets_no_expiry = !call.is_function() && self.known.get(name).is_some_and(|script| script.sets_no_expiry);
        !sets_no_expiry || self.doubt(call).is_some()
    }

    /// A doubt if `call` is a script that may draw random numbers, which MONITOR does not show.
    pub(super) fn chance(&self, call: &Call) -> Option<Doubt> {
        let script = self.known.get(call.script.as_ref()?)?;
        script.draws_numbers.then_some(Doubt::Random)
    }

    /// Whether `call` is a script that has called HGETALL somewhere in the log.
    pub(super) fn reads_hashes(&self, call: &Call) -> bool {
        call.script.as_ref().and_then(|name| self.known.get(name)).is_some_and(|script| script.reads_hashes)
    }

    /// How the names begin that `call` may write without declaring them, if it is a script.
    pub(super) fn undeclared(&self, call: &Call) -> impl Iterator<Item = &Bytes> {
        let script = call.script.as_ref().and_then(|name| self.known.get(name));
        script.into_iter().flat_map(|script| &script.undeclared)
    }

    /// Notes the functions of `libraries`, which the reference has now.
    pub(super) fn set_functions(&mut self, libraries: &[Library]) {
        self.functions.clear();
        for library in libraries {
            for name in &library.functions {
                self.functions.insert(name.clone());
                if let Some(function) = self.known.get_mut(name) {
                    function.draws_numbers = draws_numbers(&library.code);
                }
            }
        }
    }

    fn note_loaded(&mut self, digest: &[u8]) {
        if let Some(script) = self.known.get_mut(digest) {
            script.is_loaded = true;
        }
    }

    fn add(&mut self, text: &[u8]) -> Option<&mut Script> {
        let name = Bytes::from(digest(text));
        let is_new = self.entry(&name)?.text.is_none() && self.text_bytes + text.len() <= TEXT_BYTES_MAX;
        let script = self.known.get_mut(&name)?;
        if is_new {
            self.text_bytes += text.len();
            script.text = Some(Bytes::copy_from_slice(text));
            script.draws_numbers = draws_numbers(text);
            script.sets_no_expiry = Analysis::of(text).commands().is_some_and(|commands| !commands.iter().copied().any(can_set_expiry));
        }
        Some(script)
    }

    fn entry(&mut self, name: &Bytes) -> Option<&mut Script> {
        let has_room = self.known.len() < SCRIPTS_MAX && name.len() <= NAME_BYTES_MAX;
        (has_room || self.known.contains_key(name)).then(|| self.known.entry(name.clone()).or_default())
    }
}

/// The libraries at the other end of `link`; none if it does not tell.
pub(super) async fn libraries(link: &mut Link) -> Result<Vec<Library>> {
    let text = |map: &Value, name: &str| field(map, name)?.text().cloned();
    let read = |library: &Value| {
        let functions = field(library, "functions")?.items()?.iter().filter_map(|function| text(function, "name")).collect();
        Some(Library { name: text(library, "library_name")?, code: text(library, "library_code")?, functions })
    };
    let list = link.call(0, &[b"FUNCTION", b"LIST", b"WITHCODE"]).await?;
    Ok(list.items().unwrap_or_default().iter().filter_map(read).collect())
}

fn loaded_text(call: &Call) -> Option<&[u8]> {
    match call.name() {
        "eval" | "eval_ro" => Some(call.request.arg(1)),
        "script|load" => Some(call.request.arg(2)),
        _ => None,
    }
}

/// The part of a key's `name` that is likely the same for its relatives: that before its first digit and its last word.
fn stem(name: &[u8]) -> &[u8] {
    let name = &name[..name.len().min(NAME_BYTES_MAX)];
    let before_word = name.iter().rposition(|byte| *byte == b':').map_or(name.len(), |colon| colon + 1);
    &name[..name.iter().position(u8::is_ascii_digit).unwrap_or(name.len()).min(before_word)]
}

fn draws_numbers(text: &[u8]) -> bool {
    memmem::find(text, b"math.random").is_some()
}

const SCRIPTS_MAX: usize = 20_000;
const TEXT_BYTES_MAX: usize = 32 << 20;
const STEMS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;
