//! WEFT: the command for weft's operators, in the form of Redis's own container commands.
//!
//! This module answers what needs no shard: help, and errors in the arguments. `operator` answers the rest.

use std::time::Duration;

use weft_redis::resp::error_reply;
use weft_txn::{Scope, TxnId};

use super::{Call, LocalOutcome, integer};

/// What an operator asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Inquiry {
    /// `WEFT EXPLAIN command [arg …]`
    Explain,
    /// `WEFT HOTKEYS [COUNT count]`
    HotKeys(usize),
    /// `WEFT RELOAD`
    Reload,
    /// `WEFT SCRIPTS`
    Scripts,
    /// `ACL LOAD`
    LoadUsers,
    /// `ACL SAVE`
    SaveUsers,
    /// `WEFT TXN LIST [COUNT count] [MINAGE milliseconds] [PREPARED]`
    List {
        /// Which transactions.
        scope: Scope,
        /// How many transactions to list at most.
        count: usize,
        /// How long ago they must have started at least.
        least_age: Duration,
    },
    /// `WEFT TXN LOCKS key`
    Locks,
    /// `WEFT TXN SHOW tid`
    Show(TxnId),
    /// `WEFT TXN RESOLVE tid`
    Resolve(TxnId),
}

/// `WEFT HELP`
pub(super) fn help(mut call: Call<'_>) -> LocalOutcome {
    write_help(&mut call, HELP)
}

/// `WEFT HOTKEYS [COUNT count]`
pub(super) fn hot_keys(mut call: Call<'_>) -> LocalOutcome {
    let count = match call.request.argc() {
        2 => Ok(HOT_KEYS_COUNT),
        4 if call.arg(2).eq_ignore_ascii_case(b"count") => integer(call.arg(3)).ok_or(error_reply::NOT_AN_INTEGER).and_then(checked_count),
        _ => Err(error_reply::SYNTAX),
    };
    match count {
        Ok(count) => LocalOutcome::Inquiry(Inquiry::HotKeys(count)),
        Err(text) => call.error(text),
    }
}

/// `WEFT TXN …`
pub(super) fn transactions(mut call: Call<'_>) -> LocalOutcome {
    match inquiry(&call) {
        Ok(Some(inquiry)) => LocalOutcome::Inquiry(inquiry),
        Ok(None) => write_help(&mut call, TXN_HELP),
        Err(text) => call.error(&text),
    }
}

/// What is asked for. `None` means help.
fn inquiry(call: &Call<'_>) -> Result<Option<Inquiry>, String> {
    let (word, argc) = (call.arg(2), call.request.argc());
    let Some((name, arity)) = SUBCOMMANDS.iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())) else {
        return Err(error_reply::unknown_subcommand("weft txn", word));
    };
    if !(*arity == argc as i64 || (*arity < 0 && argc as i64 >= -arity)) {
        return Err(error_reply::wrong_arity(&format!("weft|txn|{name}")));
    }
    Ok(match *name {
        "list" => Some(list(call)?),
        "locks" => Some(Inquiry::Locks),
        "show" => Some(Inquiry::Show(tid(call)?)),
        "resolve" => Some(Inquiry::Resolve(tid(call)?)),
        _ => None,
    })
}

fn list(call: &Call<'_>) -> Result<Inquiry, String> {
    let (mut scope, mut count, mut least_age) = (Scope::All, LIST_COUNT, Duration::ZERO);
    let mut options = call.args_from(3);
    while let Some(option) = options.next() {
        if let Some((_, named)) = [("prepared", Scope::Prepared), ("torn", Scope::Torn)]
            .into_iter()
            .find(|(name, _)| option.eq_ignore_ascii_case(name.as_bytes()))
        {
            scope = named;
            continue;
        }
        let number = options.next().ok_or(error_reply::SYNTAX)?;
        let number = integer(number).ok_or(error_reply::NOT_AN_INTEGER)?;
        if option.eq_ignore_ascii_case(b"count") {
            count = checked_count(number)?;
        } else if option.eq_ignore_ascii_case(b"minage") {
            least_age = Duration::from_millis(u64::try_from(number).map_err(|_| error_reply::NOT_AN_INTEGER)?);
        } else {
            return Err(error_reply::SYNTAX.to_owned());
        }
    }
    Ok(Inquiry::List { scope, count, least_age })
}

fn checked_count(number: i64) -> Result<usize, &'static str> {
    usize::try_from(number).ok().filter(|count| (1..=LIST_COUNT_MAX).contains(count)).ok_or(error_reply::LIST_COUNT)
}

fn tid(call: &Call<'_>) -> Result<TxnId, String> {
    std::str::from_utf8(call.arg(3)).ok().and_then(|text| text.parse().ok()).ok_or_else(|| error_reply::TXN_ID.to_owned())
}

/// The subcommands of WEFT TXN with their number of arguments. A negative number is a minimum.
const SUBCOMMANDS: &[(&str, i64)] = &[("help", 3), ("list", -3), ("locks", 4), ("resolve", 4), ("show", 4)];

/// How many transactions are listed unless COUNT says otherwise.
const LIST_COUNT: usize = 100;

/// The same for each list of WEFT HOTKEYS.
const HOT_KEYS_COUNT: usize = 10;

/// The maximum for COUNT. weft asks all participants of each transaction.
const LIST_COUNT_MAX: usize = 10_000;

fn write_help(call: &mut Call<'_>, lines: &[&str]) -> LocalOutcome {
    let mut reply = call.reply();
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.simple(line));
    LocalOutcome::Replied
}

const HELP: &[&str] = &[
    "WEFT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "EXPLAIN <command> [<arg> ...]",
    "    Return how <command> would run, without running it: its way, its round trips to the",
    "    shards, and the group, slot and shard of each key.",
    "HOTKEYS [COUNT <count>]",
    "    Return the keys and groups with the most requests here in the last minute, and the",
    "    keys with the longest waits for locks. At most <count> of each, by default 10.",
    "RELOAD",
    "    Read the configuration file again. Return the settings that are `changed`, and those",
    "    that are `kept` as they were until weft starts again.",
    "SCRIPTS",
    "    Return the scripts and functions that have taken most time here: their calls, those",
    "    that spanned shards, their runs, and what would keep their keys together.",
    "TXN <subcommand> [<arg> ...]",
    "    Look into transactions over several shards; see WEFT TXN HELP.",
    "HELP",
    "    Print this help.",
];

const TXN_HELP: &[&str] = &[
    "WEFT TXN <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "LIST [COUNT <count>] [MINAGE <milliseconds>] [PREPARED | TORN]",
    "    Return the transactions of which a shard has a record, the oldest first, with their",
    "    state at each participant. At most <count>, by default 100, that started at least",
    "    <milliseconds> ago. `complete` is 0 if there are more, or if a shard could not be",
    "    looked through within 10 seconds. With PREPARED, only those that still hold locks.",
    "    With TORN, only those of which a shard has lost its part, each with its keys.",
    "    `unvouched` then has the spans of time in which more may be torn, if there are any.",
    "LOCKS <key>",
    "    Return the transactions of any weft that lock <key> or its group, each with the",
    "    address of its weft's host, and with its clients and their commands.",
    "SHOW <tid>",
    "    Return all that is known of a transaction and its clients, but for the values. Nil",
    "    if nothing is known.",
    "RESOLVE <tid>",
    "    Finish a transaction now, whether or not its proxy is at it: committed if all",
    "    participants are prepared or any has committed, else aborted. Return `committed`,",
    "    `aborted`, `unknown` if no shard knows it, or `unresolved` if a shard that is",
    "    needed does not answer.",
    "HELP",
    "    Print this help.",
];
