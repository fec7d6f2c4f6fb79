//! The text that a client runs: a script, or a function turned into one.
//!
//! Only the shards have the libraries with the functions' texts. A function runs there as it is, and no sandbox can go before it. Where a
//! function needs the sandbox, weft fetches its library and turns it into a script. That script runs the library as at its loading, which
//! registers its functions, and then calls the client's function.
//!
//! A library can do little while it loads; it cannot call commands. So loading it for each call has two effects only: it takes time, and
//! locals of the library do not keep values from one call to the next.
//!
//! Errors would name a script where the client called a function; `in_its_words` restores the function's name.

use std::sync::LazyLock;

use bytes::Bytes;
use weft_redis::resp::{Value, error_reply, is_error};
use weft_txn::protocol::lua_text::{code, digest, replace};

/// The text of a script, and what the client knows it as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    text: Bytes,
    /// The name of the function that it calls; `None` for a script.
    function: Option<Bytes>,
}

impl Source {
    /// A script.
    pub fn script(text: Bytes) -> Self {
        Self { text, function: None }
    }

    /// The text.
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// Whether it is a function.
    pub fn is_function(&self) -> bool {
        self.function.is_some()
    }

    /// Whether its first line has the flag `no-writes`.
    pub fn says_no_writes(&self) -> bool {
        let line = self.text.strip_prefix(b"#!").and_then(|rest| rest.split(|byte| *byte == b'\n').next()).unwrap_or_default();
        let lists = line.split(u8::is_ascii_whitespace).filter_map(|word| word.strip_prefix(b"flags="));
        lists.flat_map(|list| list.split(|byte| *byte == b',')).any(|flag| flag == b"no-writes")
    }

    /// Restores the client's name in `reply` to an EVAL of the text.
    pub fn as_called(&self, reply: &Bytes) -> Bytes {
        if is_error(reply) { self.in_its_words(reply, &digest(&self.text)) } else { reply.clone() }
    }

    /// Restores the client's name in `error`, from a server that knows the text as `as_run`.
    pub(super) fn in_its_words(&self, error: &Bytes, as_run: &str) -> Bytes {
        match &self.function {
            None => replace(error, as_run.as_bytes(), digest(&self.text).as_bytes()),
            Some(name) => {
                let error = replace(error, as_run.as_bytes(), name);
                WORDS.iter().fold(error, |error, (script, function)| replace(&error, script, function))
            }
        }
    }
}

/// Finds the function `name`, in any case, in `list`, the reply to FUNCTION LIST WITHCODE. Returns it with the name of its library. `None`
/// if there is no such function in Lua.
pub fn function(list: &Value, name: &[u8]) -> Option<(Bytes, Source)> {
    list.items()?.iter().find_map(|library| {
        let is_meant = |function: &&Value| text(function, b"name").is_some_and(|known| known.eq_ignore_ascii_case(name));
        let function = field(library, b"functions")?.items()?.iter().find(is_meant)?;
        let name = text(function, b"name")?;
        let flags: Vec<&[u8]> = field(function, b"flags")?.items()?.iter().filter_map(|flag| Some(&flag.text()?[..])).collect();
        let code = text(library, b"library_code")?;
        if !text(library, b"engine")?.eq_ignore_ascii_case(b"LUA") {
            return None;
        }
        // The line with the flags replaces the line that names the library, so line numbers stay.
        let code = memchr::memchr(b'\n', code).map_or(&b""[..], |end| &code[end + 1..]);
        let call = [LIBRARY_END, name, b"'](KEYS, ARGV))"].concat();
        let flags = if flags.is_empty() { Vec::new() } else { [b" flags=", &flags.join(&b","[..])[..]].concat() };
        let source = [b"#!lua", &flags[..], b"\n", LIBRARY.as_bytes(), code, &call].concat();
        let function = Some(Bytes::copy_from_slice(name));
        Some((Bytes::copy_from_slice(text(library, b"library_name")?), Source { text: source.into(), function }))
    })
}

/// `code` without what weft has put around a library.
pub(crate) fn own_code(code: &[u8]) -> &[u8] {
    let library = code.strip_prefix(LIBRARY.as_bytes());
    library.and_then(|library| Some(&library[..memchr::memmem::rfind(library, LIBRARY_END)?])).unwrap_or(code)
}

/// The name and the text of each library in `list`.
pub fn libraries(list: &Value) -> impl Iterator<Item = (Bytes, Bytes)> {
    let owned = |library, name| text(library, name).map(Bytes::copy_from_slice);
    list.items().unwrap_or_default().iter().filter_map(move |library| owned(library, b"library_name").zip(owned(library, b"library_code")))
}

/// Each function in `list`.
pub fn functions(list: &Value) -> impl Iterator<Item = Source> {
    let all = list.items().unwrap_or_default().iter().filter_map(|library| field(library, b"functions")?.items()).flatten();
    all.filter_map(|one| Some(function(list, text(one, b"name")?)?.1))
}

fn field<'a>(entry: &'a Value, name: &[u8]) -> Option<&'a Value> {
    entry.pairs()?.into_iter().find(|(key, _)| key.text().is_some_and(|key| key.as_ref() == name)).map(|(_, value)| value)
}

fn text<'a>(entry: &'a Value, name: &[u8]) -> Option<&'a [u8]> {
    field(entry, name)?.text().map(|text| &text[..])
}

/// Words in errors about a script, and about a function.
const WORDS: [(&[u8], &[u8]); 2] = [(b"user_script:", b"user_function:"), (b"with SCRIPT KILL", b"with FUNCTION KILL")];

/// The text behind a library, up to the name of the function to call.
const LIBRARY_END: &[u8] = b"\nend library() loaded() return answer(registered['";

/// The text before a library.
static LIBRARY: LazyLock<String> =
    LazyLock::new(|| code(&include_str!("lua/function.lua").replace("@late@", error_reply::REGISTERED_LATE)));

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn bulk(text: &str) -> Value {
        Value::Bulk(Bytes::copy_from_slice(text.as_bytes()))
    }

    fn library(engine: &str, functions: &[(&str, &[&str])]) -> Value {
        let functions = functions.iter().map(|(name, flags)| {
            let flags = Value::Set(flags.iter().map(|flag| bulk(flag)).collect());
            Value::Array(vec![bulk("name"), bulk(name), bulk("description"), Value::Null, bulk("flags"), flags])
        });
        let functions = Value::Array(functions.collect());
        let code = bulk("#!lua name=lib\nfirst\nsecond -- done");
        let pairs = [("library_name", bulk("lib")), ("engine", bulk(engine)), ("functions", functions), ("library_code", code)];
        Value::Map(pairs.into_iter().map(|(name, value)| (bulk(name), value)).collect())
    }

    #[test]
    fn a_function_becomes_a_script_with_the_same_lines() {
        let list = Value::Array(vec![library("LUA", &[("f", &[]), ("g", &["no-writes", "allow-oom"])])]);
        let (name, source) = function(&list, b"G").unwrap();
        assert_eq!(name, "lib");
        let lines: Vec<&[u8]> = source.text().split(|byte| *byte == b'\n').collect();
        assert_eq!(lines[0], b"#!lua flags=no-writes,allow-oom");
        assert!(lines[1].ends_with(b" first") && lines[2] == b"second -- done" && lines.len() == 4);
        assert_eq!(lines[3], b"end library() loaded() return answer(registered['g'](KEYS, ARGV))");
        assert!(function(&list, b"f").unwrap().1.text().starts_with(b"#!lua\nlocal registered"));
        assert_eq!(function(&list, b"h"), None);
        assert_eq!(function(&Value::Array(vec![library("JS", &[("f", &[])])]), b"f"), None);
        let error = Bytes::from_static(b"-ERR user_script:2: x script: abc, on @user_script:2.\r\n");
        assert_eq!(source.in_its_words(&error, "abc"), "-ERR user_function:2: x script: g, on @user_function:2.\r\n");
    }
}
