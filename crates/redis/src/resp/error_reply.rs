//! All error texts of weft, each defined once.
//!
//! Texts begin with their code and lack only the leading `-`, as [`ReplyWriter::error`](super::ReplyWriter::error) takes them. Those that
//! Redis has too are Redis 7.0's letter for letter, because clients compare them. weft's own tell a client what it must know before it
//! retries: whether anything was applied. Errors of shards are not here, because they are passed on unchanged.

use std::time::Duration;

pub mod acl;

// Errors of Redis.

/// An option or a combination of options that the command does not have.
pub const SYNTAX: &str = "ERR syntax error";
/// An argument that should be an integer.
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
/// SLOWLOG GET with another count.
pub const SLOWLOG_COUNT: &str = "ERR count should be greater than or equal to -1";
/// SLOWLOG GET with more arguments.
pub const SLOWLOG_GET: &str = "ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.";
/// A command before AUTH where a password is required.
pub const NOAUTH: &str = "NOAUTH Authentication required.";
/// HELLO without AUTH where a password is required.
pub const NOAUTH_HELLO: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH \
                                <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the \
                                same time";
/// AUTH or HELLO AUTH with the wrong user or password.
pub const WRONGPASS: &str = "WRONGPASS invalid username-password pair or user is disabled.";
/// AUTH with only a password although none is set.
pub const AUTH_WITHOUT_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. Are you sure \
                                         your configuration is correct?";
/// HELLO with a version other than 2 and 3.
pub const NOPROTO: &str = "NOPROTO unsupported protocol version";
/// HELLO with a version that is not a number.
pub const PROTOCOL_VERSION: &str = "ERR Protocol version is not an integer or out of range";
/// EXEC after a command that was refused while it was queued.
pub const EXECABORT: &str = "EXECABORT Transaction discarded because of previous errors.";
/// EXEC outside of MULTI.
pub const EXEC_WITHOUT_MULTI: &str = "ERR EXEC without MULTI";
/// DISCARD outside of MULTI.
pub const DISCARD_WITHOUT_MULTI: &str = "ERR DISCARD without MULTI";
/// MULTI inside of MULTI.
pub const NESTED_MULTI: &str = "ERR MULTI calls can not be nested";
/// WATCH inside of MULTI.
pub const WATCH_INSIDE_MULTI: &str = "ERR WATCH inside MULTI is not allowed";
/// A command inside of MULTI that cannot be queued.
pub const NOT_IN_TRANSACTION: &str = "ERR Command not allowed inside a transaction";
/// An argument that should be a 32-bit integer.
pub const NOT_A_32_BIT_INTEGER: &str = "ERR value is out of range, value must between -2147483648 and 2147483647";
/// SELECT of a database other than 0 on a cluster, which has no other.
pub const SELECT_IN_CLUSTER: &str = "ERR SELECT is not allowed in cluster mode";
/// SWAPDB on a cluster.
pub const SWAPDB_IN_CLUSTER: &str = "ERR SWAPDB is not allowed in cluster mode";
/// CLIENT LIST ID with a word that is not a number.
pub const CLIENT_ID: &str = "ERR Invalid client ID";
/// CLIENT KILL ID with a number that no client has.
pub const CLIENT_ID_RANGE: &str = "ERR client-id should be greater than 0";
/// CLIENT KILL with an address that no client has.
pub const NO_SUCH_CLIENT: &str = "ERR No such client";
/// CLIENT PAUSE with an unknown mode.
pub const PAUSE_MODE: &str = "ERR CLIENT PAUSE mode must be WRITE or ALL";
/// CLIENT SETNAME or HELLO SETNAME with a name that would break the lines of CLIENT LIST.
pub const CLIENT_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";
/// SELECT of a database that does not exist.
pub const DB_INDEX: &str = "ERR DB index is out of range";
/// A connection beyond `maxclients`.
pub const MAX_CLIENTS: &str = "ERR max number of clients reached";
/// Keys of several slots, where the configuration says `reject`.
pub const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// No node serves the slot.
pub const CLUSTERDOWN_SLOT: &str = "CLUSTERDOWN Hash slot not served";
/// No node of the cluster answers.
pub const CLUSTERDOWN: &str = "CLUSTERDOWN The cluster is down";
/// CLUSTER and related commands. Clients see a single server, and a server outside a cluster answers so.
pub const CLUSTER_DISABLED: &str = "ERR This instance has cluster support disabled";
/// DEBUG, as a server answers it by default.
pub const DEBUG_DISABLED: &str = "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it \
                                  from a local connection, otherwise you need to set this option in the configuration file, and then \
                                  restart the server.";
/// MODULE LOAD, as a server answers it by default.
pub const MODULES_DISABLED: &str = "ERR MODULE command not allowed. If the enable-module-command option is set to \"local\", you can run it \
                                    from a local connection, otherwise you need to set this option in the configuration file, and then \
                                    restart the server.";
/// SCAN with a cursor that is not a number.
pub const INVALID_CURSOR: &str = "ERR invalid cursor";

/// BLPOP or a similar command with a time-out that is not a number.
pub const TIMEOUT_NOT_A_FLOAT: &str = "ERR timeout is not a float or out of range";
/// XREAD BLOCK with a time-out that is not an integer.
pub const TIMEOUT_NOT_AN_INTEGER: &str = "ERR timeout is not an integer or out of range";
/// XREADGROUP without GROUP.
pub const MISSING_GROUP: &str = "ERR Missing GROUP option for XREADGROUP";
/// A time-out below zero.
pub const TIMEOUT_NEGATIVE: &str = "ERR timeout is negative";
/// A time-out too large for 64 bits of milliseconds.
pub const TIMEOUT_OUT_OF_RANGE: &str = "ERR timeout is out of range";
/// LMPOP or a similar command with an invalid number of keys.
pub const NUMKEYS: &str = "ERR numkeys should be greater than 0";
/// LMPOP or a similar command with an invalid COUNT.
pub const COUNT: &str = "ERR count should be greater than 0";
/// SORT of elements or weights that are not numbers.
pub const SCORES: &str = "ERR One or more scores can't be converted into double";
/// A command on a key that holds another type.
pub const WRONGTYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
/// MOVE to the database that the key is in.
pub const SAME_OBJECT: &str = "ERR source and destination objects are the same";
/// A blocking command that CLIENT UNBLOCK ended with ERROR.
pub const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
/// XREADGROUP waited for a stream that was deleted or replaced by another type.
pub const STREAM_GONE: &str = "UNBLOCKED the stream key no longer exists";
/// XREADGROUP waited for a group that was destroyed.
pub const GROUP_GONE: &str = "NOGROUP the consumer group this client was blocked on no longer exists";
/// SAVE that a shard did not complete.
pub const SAVE_FAILED: &str = "ERR a shard could not write its snapshot; see its log";
/// MONITOR between MULTI and EXEC.
pub const MONITOR_IN_TRANSACTION: &str = "ERR MONITOR isn't allowed for DENY BLOCKING client";
/// SSUBSCRIBE between MULTI and EXEC.
pub const SSUBSCRIBE_IN_TRANSACTION: &str = "ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client";
/// CLIENT UNBLOCK with another word than TIMEOUT or ERROR.
pub const UNBLOCK_REASON: &str = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";

/// EXEC that was refused with `error`.
pub fn exec_abort(error: &str) -> String {
    format!("EXECABORT Transaction discarded because of: {}", error.strip_prefix("ERR ").unwrap_or(error))
}

/// A command with too few or too many arguments. `name` is the table's, in lower case (`get`, `client|id`).
pub fn wrong_arity(name: &str) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

/// A command that does not exist. `args` are the arguments after its name. As in Redis, only about 128 bytes of them are shown.
pub fn unknown_command<'a>(name: &[u8], args: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut shown = Vec::new();
    for arg in args {
        if shown.len() >= SHOWN_MAX {
            break;
        }
        let arg = shown_part(arg, SHOWN_MAX - shown.len());
        shown.push(b'\'');
        shown.extend_from_slice(arg);
        shown.extend_from_slice(b"' ");
    }
    let name = String::from_utf8_lossy(shown_part(name, SHOWN_MAX));
    format!("ERR unknown command '{name}', with args beginning with: {}", String::from_utf8_lossy(&shown))
}

/// A command that a RESP2 client may not send while it is subscribed to channels.
pub fn listening(name: &str) -> String {
    format!("ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context")
}

/// A subcommand that does not exist; `command` is its container.
pub fn unknown_subcommand(command: &str, subcommand: &[u8]) -> String {
    let shown = String::from_utf8_lossy(shown_part(subcommand, SHOWN_MAX));
    format!("ERR unknown subcommand '{shown}'. Try {} HELP.", command.to_ascii_uppercase())
}

/// An existing subcommand with invalid arguments. `command` is its container.
pub fn subcommand_syntax(command: &str, subcommand: &[u8]) -> String {
    let shown = String::from_utf8_lossy(shown_part(subcommand, SHOWN_MAX));
    format!("ERR unknown subcommand or wrong number of arguments for '{shown}'. Try {} HELP.", command.to_ascii_uppercase())
}

/// HELLO with an option that it does not have.
pub fn hello_option(option: &[u8]) -> String {
    format!("ERR Syntax error in HELLO option '{}'", String::from_utf8_lossy(shown_part(option, option.len())))
}

/// CONFIG SET of a parameter that a client may not set; `reason` says why.
pub fn config_set(parameter: &[u8], reason: &str) -> String {
    let shown = String::from_utf8_lossy(shown_part(parameter, SHOWN_MAX));
    format!("ERR CONFIG SET failed (possibly related to argument '{shown}') - {reason}")
}

/// CONFIG SET of a parameter that does not exist.
pub fn config_unknown(parameter: &[u8]) -> String {
    format!("ERR Unknown option or number of arguments for CONFIG SET - '{}'", String::from_utf8_lossy(shown_part(parameter, SHOWN_MAX)))
}

/// CLIENT LIST TYPE with a kind of client that does not exist.
pub fn client_type(kind: &[u8]) -> String {
    format!("ERR Unknown client type '{}'", String::from_utf8_lossy(shown_part(kind, kind.len())))
}

/// CLIENT KILL of a user that does not exist.
pub fn no_such_user(name: &[u8]) -> String {
    format!("ERR No such user '{}'", String::from_utf8_lossy(shown_part(name, name.len())))
}

/// CLIENT SETINFO with an attribute that does not exist (as from Redis 7.2 on).
pub fn client_attribute(attribute: &[u8]) -> String {
    format!("ERR Unrecognized option '{}'", String::from_utf8_lossy(shown_part(attribute, attribute.len())))
}

/// CLIENT SETINFO with a value that would break the lines of CLIENT LIST; `attribute` is in lower case (as from Redis 7.2 on).
pub fn client_attribute_value(attribute: &str) -> String {
    format!("ERR {attribute} cannot contain spaces, newlines or special characters.")
}

// Errors of weft. A code of its own tells a program what it may do. `ERR` tells it nothing, so it is used only if the request itself is at
// fault.

/// A key stayed locked by other transactions for longer than `lock_wait_timeout_ms`. Safe to retry.
pub const LOCK_WAIT: &str = "LOCKWAIT timed out waiting for a transaction that holds a key of this command; nothing was applied";

/// [`LOCK_WAIT`] with the id of the transaction that is the lock's `owner`. Clients match the beginning and the end, so those stay.
pub fn lock_wait_for(owner: &str) -> String {
    LOCK_WAIT.replace(';', &format!(" (owner: {owner});"))
}
/// The connection broke between a write and its reply. Not safe to retry unless the command is idempotent.
pub const OUTCOME_UNKNOWN: &str = "UNKNOWN the connection to the shard was lost before it answered; the command may have been applied";

/// One part of a split command has failed with the error `cause`, and other parts have run. Not safe to retry unless it is idempotent.
pub fn partly_applied(cause: &str) -> String {
    // What the cause says about its own part does not hold for the whole command.
    format!("UNKNOWN the command may have been applied in part; one part has failed: {}", cause.replace("; nothing was applied", ""))
}

/// CLIENT TRACKING with REDIRECT twice.
pub const TRACKING_ONE_REDIRECT: &str = "ERR A client can only redirect to a single other client";
/// CLIENT TRACKING with REDIRECT to a client that does not exist.
pub const TRACKING_NO_SUCH_CLIENT: &str = "ERR The client ID you want redirect to does not exist";
/// CLIENT TRACKING with PREFIX, but without BCAST.
pub const TRACKING_PREFIX_WITHOUT_BCAST: &str = "ERR PREFIX option requires BCAST mode to be enabled";
/// CLIENT TRACKING with BCAST after tracking without it, or the other way round.
pub const TRACKING_SWITCHES_BCAST: &str = "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then \
     re-enabling it with a different mode.";
/// CLIENT TRACKING with BCAST and OPTIN or OPTOUT.
pub const TRACKING_OPT_WITH_BCAST: &str = "ERR OPTIN and OPTOUT are not compatible with BCAST";
/// CLIENT TRACKING with OPTIN and OPTOUT.
pub const TRACKING_BOTH_OPTS: &str = "ERR You can't specify both OPTIN mode and OPTOUT mode";
/// CLIENT TRACKING with OPTIN after OPTOUT, or the other way round.
pub const TRACKING_SWITCHES_OPT: &str = "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then \
     re-enabling it with a different mode.";
/// CLIENT CACHING of a client that does not track keys.
pub const CACHING_WITHOUT_TRACKING: &str =
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled";
/// CLIENT CACHING YES without OPTIN.
pub const CACHING_YES_WITHOUT_OPTIN: &str = "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.";
/// CLIENT CACHING NO without OPTOUT.
pub const CACHING_NO_WITHOUT_OPTOUT: &str = "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.";

/// Two prefixes of one client, of which one begins with the other. `which` says which of them `other` is.
pub fn overlapping_prefixes(prefix: &[u8], which: &str, other: &[u8]) -> String {
    let shown = |text| String::from_utf8_lossy(shown_part(text, text.len())).into_owned();
    format!(
        "ERR Prefix '{}' overlaps with {which} prefix '{}'. Prefixes for a single client must not overlap.",
        shown(prefix),
        shown(other)
    )
}

/// A transaction over several shards is in doubt, and resolving it took longer than the client may wait. It will be applied everywhere or
/// nowhere.
pub const TXNUNKNOWN: &str =
    "TXNUNKNOWN the transaction was applied on all its shards or on none, and which could not be found out in time";
/// A transaction is decided, but its replies are gone or a shard cannot be reached. It will be applied exactly once.
pub const TXNPENDING: &str = "TXNPENDING committed, replies unavailable";
/// The reply to a read is too large for the memory that the process may take.
pub const REPLY_TOO_LARGE: &str = "ERR the reply needs more memory than weft may use for one client; give weft more memory";
/// The keys, arguments or channels of a command are too many for the memory that the process may take. Nothing was applied.
pub const REQUEST_TOO_LARGE: &str =
    "OOM command not allowed when it needs more memory than weft may use for one client; give weft more memory";
/// A request is longer than the configuration allows. weft closes the connection.
pub const QUERY_TOO_LONG: &str = "ERR Protocol error: request is longer than limits.client_query_bytes_max";
/// A command would keep more subscriptions, keys or prefixes than fit beside those of all clients. Nothing was applied.
pub const TOO_MUCH_KEPT: &str =
    "OOM command not allowed when clients would keep more channels, keys and prefixes than weft may hold; give weft more memory";
/// A command or a transaction is applied, and its reply would have taken memory that the process does not have.
pub const REPLY_DROPPED: &str =
    "TXNPENDING committed, replies unavailable: they need more memory than clients may take now; give weft more memory";
/// A transaction is applied on all its shards, but too few replicas of one of them have confirmed it in time. A failover may lose it.
pub const TXNUNCONFIRMED: &str = "TXNUNCONFIRMED committed, but too few replicas have confirmed it in time";
/// A shard's clock and weft's are more than five minutes apart, so weft could not tell a late message from a current one.
pub const CLOCK_APART: &str = "TXNREFUSED the clocks of weft and of a shard are more than five minutes apart; nothing was applied";
/// A shard has lost its part of a committed transaction, and weft cannot apply it again.
pub const TXNTORN: &str =
    "TXNTORN a shard has lost its part of the transaction, and the other parts are applied; WEFT TXN LIST has its keys";
/// A shard has lost the record of a part that it may have applied.
pub const TXN_MAYBE_TORN: &str =
    "TXNUNKNOWN a shard may have lost its part of the transaction, and the other parts are applied; WEFT TXN LIST has its keys";
/// Every shard lost a decided transaction before any of them applied it.
pub const TXN_LOST: &str = "TXNLOST all shards lost the transaction before it was applied; nothing was applied";
/// The shard could not be reached, and nothing was sent to it. Safe to retry.
pub const UPSTREAM_UNAVAILABLE: &str = "UNAVAILABLE the shard cannot be reached; nothing was applied";
/// A read that ran as a transaction has no replies. Safe to retry.
pub const READ_UNFINISHED: &str = "UNAVAILABLE the shards have not completed the read in time; nothing was applied";
/// An XREAD could not read the last ID of a stream when it began, and the stream has entries now.
pub const LAST_ID_UNKNOWN: &str =
    "UNAVAILABLE a stream's shard could not be reached when the command began, so `$` has no position; nothing was applied";
/// The cause of a [`partly_applied`] script.
pub const MESSAGE_LOST: &str = "a script has run, but a message that it has published may not have been delivered";
/// Clients send the script's text after this.
pub const NOSCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";
/// A command for all shards got no reply from one of them. All such commands may be repeated.
pub const NOT_EVERYWHERE: &str = "UNAVAILABLE a shard cannot be reached; other shards may have carried the command out";
/// A flush or a listing cannot cover each key exactly once. Nothing was applied.
pub const SLOTS_MOVE: &str = "UNAVAILABLE the cluster is moving slots, or its nodes do not agree on them; try again when it has settled";
/// The same because the cluster serves without one of its primaries.
pub const MISSING_NODE: &str = "UNAVAILABLE some slots of the cluster have no reachable node, so the command would not cover all keys";
/// Why a flush or a listing is [`refused`] with `shared: true`.
pub const SHARED_SERVERS: &str = "other pools share the servers, and their keys cannot be told from this pool's";
/// A shard's SCAN position does not fit into the cursor next to the number of the shard.
pub const CURSOR_TOO_WIDE: &str = "ERR a shard's SCAN cursor is too large for weft";
/// A command over several shards would replace or move a time series whose DUMP is not all of it. Nothing was applied.
pub const SERIES_WITH_RULES: &str =
    "ERR a time series with compaction rules cannot be changed by a command that is computed over shards; nothing was applied";
/// A write on copies cannot commit as it was called, and a client subscribes to its events.
pub const FALSE_EVENTS: &str = "ERR subscribers would get false keyspace notifications, so nothing was applied. On copies of keys, weft \
    cannot repeat this many writes, or one of these commands. Write less at once, or declare all keys and give them one hash tag";
/// A shard did not accept a computed value at commit, although its server had accepted it before prepare.
pub const COMPUTED_NOT_TAKEN: &str =
    "ERR a shard did not accept a value that another shard has computed, and has its old one; weft's log has the shard's error";
/// A computation would take a shard far beyond its limit.
pub const NO_ROOM_FOR_VALUE: &str = "OOM a shard has no room below its 'maxmemory' for a value of this command; nothing was applied";
/// The copies for the scripts of a transaction would make a shard evict keys.
pub const NO_ROOM_FOR_COPIES: &str =
    "OOM a shard has no room below its 'maxmemory' for copies of the keys that this transaction's scripts use; nothing was applied";
/// The prefix of the errors below when weft makes a script end with one. The token of the call follows.
pub const SCRIPT_REFUSED: &str = "WEFTREFUSED ";
/// A script on copies uses the key `%s`, which it has not declared.
pub const SCRIPT_KEY: &str = "CROSSSLOT a script on copies cannot use '%s', which is not among the keys that it declares";
/// A script uses the key `%s`, which it has not declared and which is or may be on another shard. A rule that begins with `%s` would keep
/// it on the shard of the script's first key.
pub const SCRIPT_KEY_RULE: &str = "CROSSSLOT a script cannot use '%s', which it does not declare and which may be on another shard; \
     declare it, or keep both together by a hash tag in their names or by a rule under `affinity`, for instance '%s*'";
/// The same for keys whose names have no common prefix.
pub const SCRIPT_KEY_TAG: &str = "CROSSSLOT a script cannot use '%s', which it does not declare and which may be on another shard; \
     declare it, or keep it together with a key that is declared, by a hash tag in both names or by a rule under `affinity`";
/// The same in a cluster, where a rule does not help. `%s` is the hash tag of the script's first key, or one that would fit both keys.
pub const SCRIPT_KEY_HASH_TAG: &str = "CROSSSLOT a script cannot use '%s', which it does not declare and which may be on another shard; \
     declare it, or keep it together with a key that is declared, by a hash tag in both names, for instance '%s'";
/// The same for keys whose names have nothing in common.
pub const SCRIPT_KEY_NO_TAG: &str = "CROSSSLOT a script cannot use '%s', which it does not declare and which may be on another shard; \
     declare it, or keep it together with a key that is declared, by a hash tag in both names";
/// A script on copies calls the command `%s` in a way that touches more than its keys.
pub const SCRIPT_COMMAND: &str = "CROSSSLOT a script on copies cannot call '%s', which reaches beyond the keys that it declares";
/// A script calls the command `%s`, which concerns whole databases or moves a key to another.
pub const SCRIPT_COMMAND_HERE: &str = "CROSSSLOT a script cannot call '%s', which reaches beyond its keys and this shard";
/// A script uses the key `%s`, which is one of weft's own.
pub const SCRIPT_OWN_KEY: &str = "ERR a script cannot use '%s': keys that begin so are reserved for weft";
/// A writing command in a script that was called as read-only.
pub const READ_ONLY_SCRIPT: &str = "ERR Write commands are not allowed from read-only scripts.";
/// SCRIPT KILL while a function runs.
pub const BUSY_FUNCTION: &str = "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";
/// A server's error for a script that SCRIPT KILL has ended.
pub const SCRIPT_KILLED: &[u8] = b"Script killed by user";
/// The end of a server's error for a function that registers another function.
pub const REGISTERED_LATE: &str = ".register_function can only be called on FUNCTION LOAD command";

/// FUNCTION LOAD without REPLACE, for a library of which the shards have different versions.
pub fn library_differs(name: &str) -> String {
    format!("ERR Library '{name}' differs between shards; load it with REPLACE")
}
/// A client names a key of weft's own.
pub const INTERNAL_KEY: &str = "ERR keys that begin with '__weft:' are reserved for weft";
/// A client subscribes to a channel by which weft counts subscribers.
pub const MARKER_CHANNEL: &str = "ERR channels that begin with '__weft:n1:' are reserved for weft";

/// WEFT TXN LOCKS, when the key's `shard` is in this `state`, and the other shards do not help.
pub fn locks_unknown(shard: &str, state: &str) -> String {
    format!("UNAVAILABLE the key's shard {state}, and the other shards know of no transaction with this key (failing: {shard})")
}

/// WEFT RELOAD, when the configuration cannot be used.
pub fn not_reloaded(reason: &str) -> String {
    format!("ERR The configuration was not reloaded and nothing has changed: {reason}")
}

/// WEFT TXN with a word that is not a transaction ID.
pub const TXN_ID: &str = "ERR Invalid transaction ID";
/// WEFT EXPLAIN of MULTI, EXEC and their kin.
pub const EXPLAIN_TRANSACTION: &str = "ERR WEFT EXPLAIN takes one command; for a transaction, explain a DEL of all its keys";
/// WEFT EXPLAIN of a large command.
pub const EXPLAIN_TOO_LARGE: &str = "ERR WEFT EXPLAIN takes at most 10000 arguments and 1 MiB";
/// COMMAND GETKEYS or WEFT EXPLAIN of a command whose arguments do not tell its keys.
pub const INVALID_ARGUMENTS: &str = "ERR Invalid arguments specified for command";
/// WEFT TXN LIST with a COUNT out of range.
pub const LIST_COUNT: &str = "ERR COUNT must be between 1 and 10000";

/// A command that Redis has and weft does not have yet.
pub fn not_supported(name: &str) -> String {
    format!("ERR '{name}' is not supported by weft yet")
}

/// A command that a proxy never supports; `reason` says why.
pub fn refused(name: &str, reason: &str) -> String {
    format!("ERR '{name}' is refused by weft: {reason}")
}

/// A command whose keys are on several shards, which weft does not support yet.
pub fn several_shards(name: &str) -> String {
    format!("CROSSSLOT '{name}' over keys of several shards is not supported by weft yet")
}

/// EXEC after a parked watch, whose keys a flush or a write in another database may or may not have changed.
pub const WATCH_IN_DOUBT: &str =
    "UNAVAILABLE connections ran short, and weft cannot tell whether a watched key was written; nothing was applied, try again from WATCH";

/// A learnt command whose keys are on several shards, and that no copies serve.
pub fn learnt_over_shards(name: &str) -> String {
    format!("CROSSSLOT '{name}' needs its keys on one shard; keep them together by a hash tag in their names")
}

/// A learnt command that names no key and writes, with several shards.
pub fn learnt_without_keys(name: &str) -> String {
    format!("ERR '{name}' is refused by weft: it names no key that tells on which of the shards it works")
}

/// A learnt command that names no key and reads, and that each shard answers differently.
pub fn learnt_answers_differ(name: &str) -> String {
    format!("ERR '{name}' is refused by weft: each shard answers for its own keys, and the answers cannot be joined")
}

/// A command on a search index, where each shard has an index of its own keys.
pub fn index_of_one_shard(name: &str) -> String {
    format!("ERR '{name}' is refused by weft: the shards are not known to search together, so it would cover only the keys of one")
}

/// The arguments of EXEC are no conditions.
pub const CONDITION_SYNTAX: &str = "ERR invalid check condition syntax";

/// A learnt command that servers do not allow in scripts, queued after MULTI. The coordinator or a resolver may have to run it in a script.
pub fn learnt_in_multi(name: &str) -> String {
    format!("ERR '{name}' inside a transaction is refused by weft: its servers do not allow it in scripts")
}

/// A command that changes all shards, queued after MULTI.
pub fn everywhere_in_multi(name: &str) -> String {
    format!("ERR '{name}' inside a transaction is refused by weft: it would not be atomic over all shards")
}

/// A command about all keys, queued between two writes.
pub fn listing_between_writes(name: &str) -> String {
    format!("ERR '{name}' between the writes of a transaction is refused by weft: queue it before the first or after the last")
}

/// A FLUSHALL or FLUSHDB in a transaction that also has commands with keys, or watches keys.
pub fn flush_beside_others(name: &str) -> String {
    format!("ERR '{name}' inside a transaction is refused by weft: with keys beside it, it would not be atomic over all shards")
}

/// A transaction over several shards, one of which may evict the transaction's records and locks.
pub fn eviction(shard: &str, policy: &str) -> String {
    format!(
        "TXNREFUSED shard '{shard}' has maxmemory-policy {policy}, which may evict the records of a transaction over several shards; use \
         noeviction, or set transactions.allow_eviction; transactions.multi_key can split some commands instead"
    )
}

/// A transaction over several shards, one of which answers weft's scripts with `refusal`.
pub fn without_scripts(shard: &str, refusal: &str) -> String {
    format!("TXNREFUSED shard '{shard}' runs no scripts, which a transaction over several shards needs: {refusal}")
}

/// A transaction over several shards, one of which has renamed DEL or forbids it to weft's user.
pub fn without_del(shard: &str) -> String {
    format!("TXNREFUSED shard '{shard}' does not let weft run DEL, which a transaction over several shards needs to release its locks")
}

/// A transaction that must wait for replicas at a shard that has renamed WAIT or forbids it to weft's user.
pub fn without_wait(shard: &str) -> String {
    format!("NOREPLICAS shard '{shard}' does not let weft run WAIT; grant +wait there, or set transactions.wait_replicas to 0")
}

/// The reply of a module's command that had to run in a script, because its shard became full between prepare and commit.
pub const REPLY_NOT_EXACT: &str = "ERR the command has run, but weft cannot read its reply exactly while the shard is full";

/// A transaction over a shard whose absent replica may be promoted. Safe to retry.
pub fn may_fail_over(shard: &str) -> String {
    format!(
        "NOREPLICAS shard '{shard}' has lost contact with a replica, and a failover may be under way \
         (to go on without replicas, set transactions.wait_replicas to 0); nothing was applied"
    )
}

/// A transaction that must wait for replicas or a file, although they do not confirm in time. Safe to retry.
pub fn unconfirmable(shard: &str) -> String {
    format!(
        "NOREPLICAS shard '{shard}' does not confirm in time what transactions.wait_replicas and wait_fsync ask for; nothing was applied"
    )
}

/// More commands, or more bytes of them, queued after MULTI than the configuration allows. EXEC will be refused. `limit` is the option's
/// name.
pub fn queue_limit(limit: &str, max: usize) -> String {
    limited("transaction is too long", limit, max)
}

/// More keys watched at once than the configuration allows. `limit` is the option's name.
pub fn watch_limit(limit: &str, max: usize) -> String {
    limited("too many watched keys", limit, max)
}

/// A command or transaction on copies whose keys hold more bytes than the configuration allows to move. Nothing was applied.
pub fn compute_limit(max: usize) -> String {
    limited("the keys hold too many bytes to be computed on copies", "compute_bytes_max", max)
}

/// A server has answered `error` to a value of another shard. Nothing was applied.
pub fn value_not_taken(error: &str) -> String {
    format!("{error}: a shard cannot read a value of another shard, whose server has another version or other modules; nothing was applied")
}

/// A value whose DUMP has `bytes` would go to a server that takes only `max`. Nothing was applied.
pub fn value_too_long(bytes: usize, max: usize) -> String {
    format!("ERR a value of {bytes} bytes must go to a shard whose proto-max-bulk-len is {max}; nothing was applied")
}

/// A script that uses more undeclared keys than the configuration allows. Nothing was applied.
pub fn undeclared_limit(max: usize) -> String {
    limited("the script uses too many keys that it does not declare", "transactions.undeclared_keys_max", max)
}

/// A script that still finds new keys after `patience`. Nothing was applied.
pub fn undeclared_time_limit(patience: Duration) -> String {
    limited(
        "the script takes too long to find the keys that it does not declare",
        "transactions.patience_ms",
        patience.as_millis() as usize,
    )
}

/// Whether the frame `reply` is an error that comes from a limit of weft or from the state of a shard. A healthy server would have run the
/// request. A shard's `maxmemory` does not count: it is the operator's limit, and applies to a single server in the same way.
pub fn is_failure_to_serve(reply: &[u8]) -> bool {
    const CODES: &str = "BUSY CLUSTERDOWN CROSSSLOT LOADING LOCKWAIT MASTERDOWN MISCONF NOREPLICAS OOM READONLY TRYAGAIN TXNLOST \
                         TXNREFUSED TXNTORN TXNUNCONFIRMED TXNUNKNOWN UNAVAILABLE UNKNOWN";
    // weft's own errors with the code `ERR` contain one of these.
    const PHRASES: [&str; 6] = [" by weft", " for weft", "; weft's log", "; nothing was applied", "_max is ", "_ms is "];
    let Some(text) = reply.strip_prefix(b"-").map(String::from_utf8_lossy) else { return false };
    let cause = text.strip_prefix(&exec_abort("")).unwrap_or(&text);
    if cause.starts_with("OOM command not allowed when used memory") {
        return false;
    }
    CODES.split(' ').any(|code| cause.split(' ').next() == Some(code)) || PHRASES.iter().any(|phrase| cause.contains(phrase))
}

fn limited(what: &str, limit: &str, max: usize) -> String {
    format!("ERR {what}: {limit} is {max}")
}

/// The part of `text` that C's `%.*s` prints: up to its first zero byte, `max` bytes at most.
fn shown_part(text: &[u8], max: usize) -> &[u8] {
    let text = &text[..text.len().min(max)];
    memchr::memchr(0, text).map_or(text, |zero| &text[..zero])
}

/// How many of a client's own bytes an error repeats.
const SHOWN_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_commands_are_described_as_redis_does_it() {
        assert_eq!(unknown_command(b"x", []), "ERR unknown command 'x', with args beginning with: ");
        assert_eq!(unknown_command(b"x", [&b"a"[..], b"b"]), "ERR unknown command 'x', with args beginning with: 'a' 'b' ");
        let long = [b'y'; 200];
        let first = "y".repeat(128);
        assert_eq!(
            unknown_command(&long, [&long[..], b"b"]),
            format!("ERR unknown command '{first}', with args beginning with: '{first}' ")
        );
        let rest = "y".repeat(128 - 4);
        assert_eq!(
            unknown_command(b"x", [&b"a"[..], &long, b"b"]),
            format!("ERR unknown command 'x', with args beginning with: 'a' '{rest}' ")
        );
        assert_eq!(unknown_command(b"x\0y", [&b"\0"[..]]), "ERR unknown command 'x', with args beginning with: '' ");
    }

    #[test]
    fn subcommands_name_their_container_in_capitals() {
        assert_eq!(unknown_subcommand("client", b"foo"), "ERR unknown subcommand 'foo'. Try CLIENT HELP.");
        assert_eq!(wrong_arity("client|id"), "ERR wrong number of arguments for 'client|id' command");
    }
}
