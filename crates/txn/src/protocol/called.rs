//! The commands that clients' scripts in a batch may call.
//!
//! A server checks the right to such a command only when the script calls it. By then the script may have written, and its transaction is
//! decided. So prepare and commit ask for these rights beforehand. The texts are in the record, so a resolver finds the same commands.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use weft_redis::command::Handling;
use weft_redis::command::script::Analysis;
use weft_redis::resp::Request;

use super::fields::Fields;
use super::lua_text::{ARGUMENTS, digest, keys_of};
use super::{Participant, Script, TxnId, internal_keys};

/// Commands by their names. Each has its least number of words, and a key of its script to stand for its arguments.
#[derive(Default)]
pub(crate) struct Called<'a>(BTreeMap<&'static str, (u16, &'a [u8])>);

impl<'a> Called<'a> {
    /// The commands with keys that the proven scripts among `requests` may call. An EVALSHA follows the EVAL of its text.
    pub(crate) fn by(requests: impl Iterator<Item = &'a Request>) -> Self {
        let mut called = Self::default();
        for request in requests {
            let Some(analysis) = analysis_of(request) else { continue };
            let words = Vec::from_iter(request.args_from(ARGUMENTS));
            let Some((keys, args)) = keys_of(request).and_then(|count| words.split_at_checked(count)) else { continue };
            let Some(key) = keys.first() else { continue };
            for spec in analysis.commands_of_call(keys, args).unwrap_or_default() {
                let word_count = spec.arity.unsigned_abs();
                if word_count > 1 && !spec.keys.is_empty() && spec.handling != Handling::PubSub {
                    called.0.insert(spec.name, (word_count, *key));
                }
            }
        }
        called
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the list that `rights.check_called` reads.
    pub(super) fn pack(&self, fields: &mut Fields) {
        fields.list(3 * self.0.len());
        for (name, (word_count, key)) in &self.0 {
            fields.text(name.as_bytes()).number((*word_count).into()).text(key);
        }
    }

    /// The call of `lua/recheck.lua` for the record of `tid`. `None` if there is nothing to ask.
    pub(crate) fn recheck(&self, tid: TxnId, participant: &Participant) -> Option<Request> {
        if self.is_empty() {
            return None;
        }
        let mut fields = Fields::default();
        self.pack(&mut fields);
        Some(Script::Recheck.call(&[internal_keys::record(participant, tid)], &[fields.bytes()]))
    }
}

/// The analyses of a worker by the digests of their texts, and the size of these texts.
#[derive(Default)]
struct Analyses {
    by_digest: HashMap<Vec<u8>, Rc<Analysis>>,
    text_bytes: usize,
}

thread_local! {
    static ANALYSES: RefCell<Analyses> = RefCell::default();
}

impl Analyses {
    fn of_text(&mut self, text: &[u8]) -> Rc<Analysis> {
        let digest = digest(text).into_bytes();
        if let Some(known) = self.by_digest.get(&digest).filter(|known| !known.is_outdated()) {
            return Rc::clone(known);
        }
        if self.by_digest.len() >= ANALYSES_MAX || self.text_bytes >= TEXT_BYTES_MAX {
            *self = Self::default();
        }
        let analysis = Rc::new(Analysis::of(text));
        self.text_bytes += text.len();
        self.by_digest.insert(digest, Rc::clone(&analysis));
        analysis
    }
}

/// The analysis of the script that `request` calls, if it calls one.
fn analysis_of(request: &Request) -> Option<Rc<Analysis>> {
    let is_one_of = |names: [&str; 2]| names.iter().any(|name| request.arg(0).eq_ignore_ascii_case(name.as_bytes()));
    if request.argc() < ARGUMENTS {
        None
    } else if is_one_of(["EVAL", "EVAL_RO"]) {
        Some(ANALYSES.with_borrow_mut(|analyses| analyses.of_text(request.arg(1))))
    } else if is_one_of(["EVALSHA", "EVALSHA_RO"]) {
        ANALYSES.with_borrow(|analyses| analyses.by_digest.get(request.arg(1)).cloned())
    } else {
        None
    }
}

const ANALYSES_MAX: usize = 1024;
const TEXT_BYTES_MAX: usize = 1024 * 1024;
