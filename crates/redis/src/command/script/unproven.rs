//! The reasons why a call of a script has no proof, as WEFT SCRIPTS and WEFT EXPLAIN show them.

/// Why weft cannot prove that a call keeps to its keys and their groups. No message contains the name of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum Unproven {
    #[error("it is a function")]
    Function,
    #[error("this weft does not have its text")]
    NoText,
    #[error("it is not valid Lua 5.1, or too large to parse")]
    Syntax,
    #[error("it uses _G, loadstring or acl_check_cmd, passes redis.call on, or is too complex to follow")]
    Flow,
    #[error("it has too many commands or key names to check, or too long ones")]
    Limit,
    #[error("it computes the name of a command")]
    ComputedCommand,
    #[error("it calls a command that weft does not know")]
    UnknownCommand,
    #[error("it calls `{0}`, whose keys weft cannot tell in advance")]
    Command(&'static str),
    #[error("it takes the name of a key from a reply, a table or a library")]
    ComputedKey,
    #[error("it may use a key that is neither declared nor in the group of a declared key")]
    ForeignKey,
    #[error("its number of keys is invalid")]
    KeyCount,
    #[error("proofs are switched off")]
    Disabled,
}
