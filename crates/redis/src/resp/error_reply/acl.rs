//! Errors about users and their rights, in Redis's words.

use std::fmt::Display;

use super::{SHOWN_MAX, shown_part};

/// ACL LOAD or SAVE on a server whose users are not in a file.
pub const WITHOUT_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the \
     ACL SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store users in the \
     Redis configuration.";
/// ACL SAVE that could not write the file.
pub const NOT_SAVED: &str = "ERR There was an error trying to save the ACLs. Please check the server logs for more information";
/// ACL DELUSER of the user that always exists.
pub const DEFAULT_USER: &str = "ERR The 'default' user cannot be removed";
/// ACL SETUSER with a name that could not be read back from the file.
pub const USER_NAME: &str = "ERR Usernames can't contain spaces or null characters";
/// ACL SETUSER of one user too many.
pub const USERS_MAX: &str = "ERR There are as many users as weft stores";
/// ACL SETUSER would remove the configured password, which a restart would bring back.
pub const PASSWORD_IN_FILE: &str = "ERR The password of the 'default' user is set by `password` or `password_file` in weft's configuration, or by \
     CONFIG SET requirepass; change it there";
/// ACL SETUSER would change the passwords of a default user that has the shards' password.
pub const PASSWORD_OF_SHARDS: &str =
    "ERR The 'default' user has the password of the shards; set `password` in weft's configuration instead";
/// ACL GENPASS with a number of bits out of range.
pub const GENPASS: &str = "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096";
/// ACL GENPASS on a machine that has no random numbers.
pub const NO_RANDOMNESS: &str = "ERR the system gives no random numbers";
/// A key that the user may not access.
pub const NOPERM_KEY: &str = "NOPERM this user has no permissions to access one of the keys used as arguments";
/// Rules that would let other machines in without a password.
pub const EXPOSED: &str = "ERR weft serves other machines only if the default user is off or has a password";
/// A database that the user may not use, in Valkey's words.
pub const NOPERM_DATABASE: &str = "NOPERM No permissions to access database";
/// The same in a script.
pub const SCRIPT_DATABASE: &str = "ERR ACL failure in script: No permissions to access database";
/// A channel that the user may not access.
pub const NOPERM_CHANNEL: &str = "NOPERM this user has no permissions to access one of the channels used as arguments";
/// SORT BY a pattern by a user that may not read all keys.
pub const SORT_BY: &str = "ERR BY option of SORT denied due to insufficient ACL permissions.";
/// SORT GET by a user that may not read all keys.
pub const SORT_GET: &str = "ERR GET option of SORT denied due to insufficient ACL permissions.";

/// A script calls a command that its caller may not run.
pub const SCRIPT_COMMAND: &str = "ERR The user executing the script can't run this command or subcommand";
/// A script uses a key that its caller may not access.
pub const SCRIPT_KEY: &str = "ERR The user executing the script can't access at least one of the keys mentioned in the command arguments";
/// A script publishes to a channel that its caller may not access.
pub const SCRIPT_CHANNEL: &str = "ERR The user executing the script can't publish to the channel mentioned in the command";

/// A command that the user may not run.
pub fn noperm(name: &str) -> String {
    format!("NOPERM this user has no permissions to run the '{name}' command")
}

/// A change that takes rights away, and that other wefts would not get. `reason` says what is known about those.
pub fn not_revoked(reason: &str) -> String {
    format!(
        "ERR nothing was changed, because {reason}, and this could revoke access only here; change `acl_file` or the configured password \
         instead, and send WEFT RELOAD or SIGHUP to every weft. Without a file, restart them"
    )
}

/// A revocation that a restart would undo, because the file of users cannot be changed for this `reason`.
pub fn not_recorded(reason: &str) -> String {
    format!(
        "ERR nothing was changed, because weft cannot write `acl_file` ({reason}), and a restart would give the access back; change that \
         file instead, and send WEFT RELOAD or SIGHUP"
    )
}

/// A queued command that the user may no longer run when EXEC comes.
pub fn changed_since(reason: &str) -> String {
    format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no longer allowed \
         for the following reason: {reason}"
    )
}

/// ACL SETUSER with a wrong rule.
pub fn rule(rule: &[u8], problem: impl Display) -> String {
    format!("ERR Error in ACL SETUSER modifier '{}': {problem}", String::from_utf8_lossy(shown_part(rule, RULE_SHOWN_MAX)))
}

/// ACL SETUSER with a selector that is not closed.
pub fn unmatched(rule: &[u8]) -> String {
    let shown = String::from_utf8_lossy(shown_part(rule, RULE_SHOWN_MAX));
    format!("ERR Unmatched parenthesis in acl selector starting at '{shown}'.")
}

/// ACL LOAD of a file that is wrong.
pub fn not_loaded(problems: &str) -> String {
    format!("ERR {problems} WARNING: ACL errors detected, no change to the previously active ACL rules was performed")
}

/// ACL CAT of a category that does not exist.
pub fn no_such_category(name: &[u8]) -> String {
    format!("ERR Unknown category '{}'", String::from_utf8_lossy(shown_part(name, SHOWN_MAX)))
}

/// ACL DRYRUN of a user that does not exist.
pub fn no_such_user(name: &[u8]) -> String {
    format!("ERR User '{}' not found", String::from_utf8_lossy(shown_part(name, name.len())))
}

/// ACL DRYRUN of a command that does not exist.
pub fn no_such_command(name: &[u8]) -> String {
    format!("ERR Command '{}' not found", String::from_utf8_lossy(shown_part(name, name.len())))
}

/// A rule is shown so far. Selectors are long.
const RULE_SHOWN_MAX: usize = 1024;
