//! The positions of commands' keys, as a table for a Lua script that must find the keys in another script's calls.
//!
//! It is one string with ` Name=rule ` for every command, in which the script searches for `Name=`. A rule is one of
//!
//! | | |
//! |---|---|
//! | `>` | a container: the rule is that of `name\|subcommand` |
//! | `-` | no keys, and the same answer everywhere, or the server's own refusal |
//! | `!` | not for scripts behind weft |
//! | `?` | about a server rather than keys: the server that runs the script answers |
//! | `D` | about another database: allowed only for the script's own |
//! | `M` | a message, to be published only after the script has taken effect |
//! | `V` | a view of all keys of all shards |
//! | `r1,-1,2` | every second argument from 1 to the last; a last position that is not negative counts from the first |
//! | `n1,3,1` | every argument from 3 on, as many as argument 1 says |
//! | `s`, `m` | like `r` and `n`, for keys that a writing command only reads |
//!
//! There may be several ranges. A tilde before them means that the command only reads, an asterisk that the reply may name keys. A capital
//! after them stands for keys in options: `S` of SORT, `G` of GEORADIUS, `X` of XREAD, `C` of COPY.

use super::columns::{Handling, Scope};
use super::keys::KeyRule;
use super::learnt::CORRECTED;
use super::lookup::all;
use super::needs::{Needs, reads_by_option};
use super::spec::{BeginSearch, CommandSpec, FindKeys, Flags, KeyFlags, KeySpec};
use super::touch::Touch;

/// The rules of all commands.
pub fn lua_rules() -> String {
    let rules: Vec<String> = all().map(|spec| format!("{}={}", capitalised(spec.name), rule(spec))).collect();
    format!(" {} ", rules.join(" "))
}

/// A command whose first arguments are its keys, as a list of Lua values: the index of its last key in Lua, or 0 if all arguments are keys.
/// For a write, its name and its [row](Touch::lua_values) follow. `None` for any other command, and for one that draws by chance
/// or has a cursor.
pub fn lua_description(spec: &CommandSpec) -> Option<String> {
    let last = match rule(spec).trim_start_matches('~') {
        _ if DRAWING.contains(&spec.name) || spec.handling == Handling::Cursor => return None,
        "r1,0,1" => 2,
        "r1,0,1r2,0,1" => 3,
        "r1,-1,1" => 0,
        _ => return None,
    };
    Some(if spec.is_write() { format!("{last}, '{}', {}", spec.name, Touch::lua_values(spec)) } else { last.to_string() })
}

/// The commands whose replies the sandbox must repeat if a script runs again.
pub const DRAWING: &[&str] = &["time", "spop", "srandmember", "hrandfield", "zrandmember", "vrandmember"];

/// The commands that give a key a value which is not spelt out in their words. To repeat one, weft notes that value.
pub const DERIVING: &[&str] = &[
    "bitop",
    "copy",
    "georadius",
    "georadiusbymember",
    "geosearchstore",
    "pfmerge",
    "rename",
    "renamenx",
    "restore",
    "sdiffstore",
    "sinterstore",
    "sort",
    "sunionstore",
    "zdiffstore",
    "zinterstore",
    "zrangestore",
    "zunionstore",
];

/// The commands that need to know only whether their keys exist, and when they expire.
pub const IGNORING_CONTENT: &[&str] =
    &["del", "unlink", "exists", "ttl", "pttl", "expiretime", "pexpiretime", "expire", "pexpire", "expireat", "pexpireat", "persist"];

/// The rules of the modules' commands that a shard describes with too few keys, as the fields of a Lua table.
pub fn lua_corrections() -> String {
    let field = |(name, keys): &(&str, &[KeySpec])| {
        let writes = keys.iter().any(|key_spec| !key_spec.flags.contains(KeyFlags::RO));
        let ranges: String = keys.iter().filter_map(|key_spec| range(key_spec, writes)).collect();
        format!("['{name}'] = '{}{ranges}',", if writes { "" } else { "~" })
    };
    CORRECTED.iter().map(field).collect()
}

/// What each command needs on its keys, for a script that has to check its caller's rights: ` Name=entry ` for every command that scripts may
/// call.
///
/// An entry has the ranges of the rules above. Before each stands a letter: `r` to read, `w` to write, `b` for both, `n` if any right will do,
/// `g` if only the option GET reads, `f` if the operations of BITFIELD decide. The capitals for options are the same.
pub fn lua_needs() -> String {
    let checked = all().filter(|spec| spec.subcommands.is_empty() && !spec.flags.contains(Flags::NOSCRIPT));
    let entries: Vec<String> = checked.map(|spec| format!("{}={}", capitalised(spec.name), needed(spec))).collect();
    format!(" {} ", entries.join(" "))
}

fn capitalised(name: &str) -> String {
    name[..1].to_ascii_uppercase() + &name[1..]
}

fn needed(spec: &CommandSpec) -> String {
    let ranges = spec.keys.iter().filter_map(|key_spec| {
        let letter = match key_spec.needs() {
            _ if spec.key_rule == KeyRule::Bitfield => 'f',
            _ if reads_by_option(spec) => 'g',
            needs if needs.is_all() => 'b',
            Needs::READ => 'r',
            Needs::WRITE => 'w',
            _ => 'n',
        };
        Some(format!("{letter}{}", range(key_spec, false)?))
    });
    ranges.collect::<String>() + &options(spec).replace('C', "")
}

pub(super) fn rule(spec: &CommandSpec) -> String {
    let without_keys = match spec.handling {
        _ if !spec.subcommands.is_empty() => ">",
        _ if spec.name == "select" => "D",
        _ if matches!(spec.name, "publish" | "spublish") => "M",
        Handling::Keyspace(_) => "V",
        Handling::Keyed | Handling::Split(_) | Handling::Move | Handling::Blocking if spec.key_rule != KeyRule::Move => "",
        Handling::Cursor | Handling::Learnt(Scope::Keys) => "",
        _ if spec.flags.contains(Flags::NOSCRIPT) || spec.handling == Handling::AnyShard || HARMLESS.contains(&spec.name) => "-",
        Handling::Disabled(_) => "!",
        _ if spec.is_write() || spec.keys.iter().any(|key_spec| !key_spec.flags.contains(KeyFlags::NOT_KEY)) => "!",
        _ => "?",
    };
    if !without_keys.is_empty() {
        return without_keys.to_owned();
    }
    let reads = if spec.is_write() { "" } else { "~" };
    let names = if NAMING.contains(&spec.name) { "*" } else { "" };
    let ranges: String = spec.keys.iter().filter_map(|key_spec| range(key_spec, spec.is_write())).collect();
    format!("{reads}{names}{ranges}{}", options(spec))
}

fn range(key_spec: &KeySpec, writes: bool) -> Option<String> {
    let BeginSearch::Index(begin) = key_spec.begin else { return None };
    let (span, counted) = if writes && key_spec.flags.contains(KeyFlags::RO) { ("s", "m") } else { ("r", "n") };
    match key_spec.find {
        _ if key_spec.flags.contains(KeyFlags::NOT_KEY) => None,
        FindKeys::Range { last_key, step, .. } => Some(format!("{span}{begin},{last_key},{step}")),
        FindKeys::KeyNum { index, first, step } => Some(format!("{counted}{},{},{step}", begin + index, begin + first)),
        FindKeys::Unknown => None,
    }
}

fn options(spec: &CommandSpec) -> String {
    match spec.key_rule {
        KeyRule::First(_) | KeyRule::Specs | KeyRule::Bitfield | KeyRule::Move | KeyRule::Conditions => String::new(),
        KeyRule::Copy => "C".to_owned(),
        KeyRule::GeoRadius => "G".to_owned(),
        KeyRule::Sort => "S".to_owned(),
        KeyRule::Streams => "X".to_owned(),
    }
}

/// weft answers these itself; a server's answer is equivalent.
const HARMLESS: &[&str] = &["ping", "echo", "time"];

/// The replies to these name keys.
const NAMING: &[&str] = &["lmpop", "blmpop", "zmpop", "bzmpop", "blpop", "brpop", "bzpopmin", "bzpopmax", "xread", "xreadgroup"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_command_has_its_rule() {
        let rules = lua_rules();
        for expected in [
            "get=~r1,0,1",
            "mset=r1,-1,2",
            "bitop=r2,0,1s3,-1,1",
            "zunionstore=r1,0,1m2,3,1",
            "lmpop=*n1,2,1",
            "object=>",
            "object|encoding=~r2,0,1",
            "sort=s1,0,1S",
            "georadius=s1,0,1G",
            "georadiusbymember=s1,0,1G",
            "xread=~*X",
            "copy=s1,0,1r2,0,1C",
            "time=-",
            "multi=-",
            "eval=-",
            "publish=M",
            "spublish=M",
            "move=!",
            "select=D",
            "migrate=!",
            "scan=V",
            "keys=V",
            "flushall=!",
        ] {
            let expected = format!(" {}{} ", expected[..1].to_ascii_uppercase(), &expected[1..]);
            assert!(rules.contains(&expected), "{expected}");
        }
    }

    #[test]
    fn corrections_name_all_keys() {
        let corrections = lua_corrections();
        assert!(
            corrections.contains("['json.mget'] = '~r1,-2,1',") && corrections.contains("['cms.merge'] = 'r1,0,1m2,3,1',"),
            "{corrections}"
        );
    }

    #[test]
    fn each_command_for_scripts_has_its_needs() {
        let needs = lua_needs();
        for expected in [
            " Get=rr1,0,1 ",
            " Set=gr1,0,1 ",
            " Exists=nr1,-1,1 ",
            " Incr=br1,0,1 ",
            " Bitop=wr2,0,1rr3,-1,1 ",
            " Zunionstore=wr1,0,1rn2,3,1 ",
            " Bitfield=fr1,0,1 ",
            " Sort=rr1,0,1S ",
            " Georadius=rr1,0,1G ",
            " Xread=X ",
            " Copy=rr1,0,1wr2,0,1 ",
            " Ping= ",
            " Flushall= ",
            " Move=br1,0,1 ",
        ] {
            assert!(needs.contains(expected), "{expected}");
        }
        assert!(!needs.contains(" Eval=") && !needs.contains(" Object="));
    }

    #[test]
    fn no_command_with_keys_is_without_a_rule_for_them() {
        for spec in
            all().filter(|spec| spec.key_rule != KeyRule::Specs || spec.keys.iter().any(|key_spec| range(key_spec, false).is_some()))
        {
            let rule = rule(spec);
            assert!(
                rule.contains(',') || rule.contains('X') || spec.flags.contains(Flags::NOSCRIPT) || rule == "!",
                "{} {rule}",
                spec.name
            );
        }
    }
}
