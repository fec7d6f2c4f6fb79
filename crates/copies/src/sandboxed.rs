//! The call of a script on copies as the compute shard gets it, and the errors with which it may end.

use bytes::Bytes;
use memchr::memmem;
use weft_redis::command::Flags;
use weft_redis::command::script::split;
use weft_redis::resp::{Request, error_reply, is_error};
use weft_scripts::sandbox::{Options, Refusal, Setting, Token};
use weft_txn::ExecError;
use weft_txn::protocol::lua_text::{ARGUMENTS, NOBODY};

use crate::command::{CrossShardCommand, ScriptOnCopies};
use crate::sent::Recipient;

/// How far a script may go in one run without the keys that it uses.
#[derive(Clone, Copy, Default)]
pub(crate) struct Limits {
    /// How many undeclared keys it may find.
    pub undeclared: usize,
    /// How many of these, the first ones, may get stand-ins.
    pub stand_ins: usize,
    /// After more reads of keys that it lacks, the run is cut. Then only the keys up to read number `reads_kept` are fetched.
    pub reads: usize,
    pub reads_kept: usize,
}

/// What `crates/scripts/src/sandbox/lua/scope/copies.lua` gets for one run of a script.
pub(crate) struct Terms {
    /// The options that depend on the run.
    pub(crate) options: Options,
    /// The budget of the [meter](weft_scripts::sandbox::meter).
    pub(crate) steps_max: usize,
    pub(crate) bytes_max: usize,
    pub(crate) limits: Limits,
    pub(crate) lists: Vec<(&'static str, Vec<Bytes>)>,
}

/// A request that runs the `script` of `command` on copies. The script writes notes, so it is the sandbox that keeps
/// a read-only script from other writes.
pub(crate) fn request(
    command: &CrossShardCommand,
    script: &ScriptOnCopies,
    mut setting: Setting,
    terms: Terms,
    compute_shard: Recipient<'_>,
) -> Request {
    let Terms { options, steps_max, bytes_max, limits, lists } = terms;
    let (flags, _) = split(script.script.source().text());
    let is_called_so = command.spec.flags.contains(Flags::READONLY);
    let says_so = script.script.is_read_only();
    setting.options = options | Options::NOTES_DENIALS;
    setting.options.set(Options::MAY_WRITE | Options::MAY_PUBLISH, !is_called_so && !says_so);
    setting.options.set(Options::COUNTS_RECEIVERS, script.plan.counts_receivers);
    setting.options.set(Options::IS_MONITORED, script.is_monitored);
    let form = script.sandboxed.form_at(compute_shard.shard);
    let for_runner = script.sandboxed.argument_for(&form).cloned();
    // A server refuses EVAL_RO for a script that has flags without `no-writes`.
    let is_refused = is_called_so && !says_so && !flags.is_empty();
    let [verb, name] = if is_refused { ["EVAL_RO".into(), form.text.clone()] } else { compute_shard.head(&form.text, &form.digest) };
    let most = limits.undeclared.min(GUESSES_MIN.max(4 * command.keys.len()) + command.listed());
    let (copies, number) = (setting.copies(), |number: usize| Bytes::from(number.to_string()));
    let mut words = vec![verb, name, number(command.keys.len())];
    words.extend(command.key_names().map(|key| Bytes::from([&copies[..], key].concat())));
    words.extend(script.caller.as_ref().map(|caller| caller.rights.clone()));
    words.push(setting.argument(most).into());
    let Limits { stand_ins, reads_kept, reads, .. } = limits;
    words.extend([
        format!("{steps_max} {} {stand_ins} {reads_kept} {reads}", bytes_max / 1024).into(),
        number(lists.len() + command.views.len()),
    ]);
    for (name, list) in lists {
        words.extend([Bytes::from(name), number(list.len())].into_iter().chain(list));
    }
    for (name, view) in &command.views {
        words.extend([name.clone(), number(view.len())]);
        words.extend(view.iter().cloned());
    }
    words.extend(command.request.args_from(ARGUMENTS + command.keys.len()).map(Bytes::copy_from_slice));
    words.extend(for_runner);
    Request::new(&words)
}

/// How many undeclared keys a script may find in one run, or four times its declared keys if that is more. The names in its views come on
/// top. A script may search for a key that exists, and find it only in the next run.
const GUESSES_MIN: usize = 4096;

/// A request that the server answers like the call of an unknown script. It has the keys of `command`, so that it goes where they are.
pub(crate) fn unknown(command: &CrossShardCommand, name: impl Fn(&[u8]) -> Bytes) -> Request {
    let mut words = vec![command.request.arg_bytes(0), Bytes::from(NOBODY), Bytes::from(command.keys.len().to_string())];
    words.extend(command.key_names().map(name));
    Request::new(&words)
}

/// The error that ends the whole transaction, with nothing of `commands` applied. There is one if a reply is a refusal with `token`, or
/// says that a user has killed the script. A killed script must not start again, whatever has happened to its keys.
pub(crate) fn final_error(commands: &[CrossShardCommand], replies: &[Bytes], token: Token) -> Option<ExecError> {
    commands.iter().zip(replies).filter(|(command, _)| command.is_script()).find_map(|(_, reply)| {
        let text = |error: &[u8]| String::from_utf8_lossy(&error[1..]).trim_end().to_owned();
        match token.refusal(reply) {
            Some(Refusal { error, .. }) => Some(ExecError::Rejected(text(&error))),
            None if !is_error(reply) => None,
            None => memmem::find(reply, error_reply::SCRIPT_KILLED).map(|_| ExecError::Rejected(text(reply))),
        }
    })
}
