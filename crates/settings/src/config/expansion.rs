//! Values that come from the environment: `${NAME}`, and the shell's forms with a default or an error message.
//!
//! A reference must be the whole value. Anything else that looks like one is an error, because as a password it would be one that the
//! author did not mean, and that every reader of the file knows. Any other `$` is an ordinary character, and `$${` stands for `${`.
//!
//! Errors repeat no value and no default, which may be passwords.

use std::env::VarError;

/// A value after expansion.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Expanded<'a> {
    pub(super) value: String,
    /// The variable that has supplied it.
    pub(super) variable: Option<&'a str>,
}

/// What `text` stands for. A variable loses the line end that a template may have left.
///
/// # Errors
/// `text` has a malformed reference, or one that yields nothing.
pub(super) fn expand(text: &str) -> Result<Expanded<'_>, String> {
    expand_in(text, |name| std::env::var(name))
}

/// The text that [`expand`] turns into `value`.
pub(super) fn escape(value: &str) -> String {
    value.replace("${", "$${")
}

/// The variables that `text` may read.
pub(super) fn variables(text: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Reference::parse(text), |outer| Reference::parse(outer.default()?)).map(|reference| reference.name)
}

fn expand_in(mut text: &str, environment: impl Fn(&str) -> Result<String, VarError>) -> Result<Expanded<'_>, String> {
    if !text.starts_with("${") {
        return literal(text).map(|value| Expanded { value, variable: None });
    }
    if !is_well_formed(text) {
        return Err(MALFORMED.to_owned());
    }
    while let Some(Reference { name, is_empty_unset, fallback }) = Reference::parse(text) {
        let (problem, is_unset) = match environment(name).as_deref().map(|value| value.trim_end_matches(['\r', '\n'])) {
            Ok("") => (format!("the environment variable {name} is empty"), is_empty_unset),
            Ok(value) => return Ok(Expanded { value: value.to_owned(), variable: Some(name) }),
            Err(VarError::NotPresent) => (format!("there is no environment variable {name}"), true),
            Err(VarError::NotUnicode(_)) => return Err(format!("the environment variable {name} is not UTF-8")),
        };
        match fallback {
            Fallback::Default(default) if is_unset && !default.is_empty() => text = default,
            Fallback::Error(message) if is_unset && !message.is_empty() => return Err(format!("{problem} ({message})")),
            Fallback::Default(_) | Fallback::Error(_) => return Err(problem),
        }
    }
    Ok(Expanded { value: text.to_owned(), variable: None })
}

/// A `text` that is no reference, without its escapes.
fn literal(text: &str) -> Result<String, String> {
    let is_reference = |(at, _): (usize, &str)| !text[..at].ends_with('$') && text[at..].contains('}');
    if text.match_indices("${").any(is_reference) { Err(EMBEDDED.to_owned()) } else { Ok(text.replace("$${", "${")) }
}

/// Whether `text` is one reference, whose default is another one or means the same to a shell as to weft.
fn is_well_formed(mut text: &str) -> bool {
    while let Some(reference) = Reference::parse(text) {
        match reference.fallback {
            Fallback::Default(default) if default.starts_with("${") => text = default,
            Fallback::Default(default) => return !default.contains(['$', '}', '"', '\'', '`', '\\']),
            Fallback::Error(message) => return !message.contains('}'),
        }
    }
    false
}

/// `${NAME}`, `${NAME-default}` or `${NAME?message}`, the latter two also with a colon after the name.
struct Reference<'a> {
    name: &'a str,
    /// With the colon, an empty variable counts as unset.
    is_empty_unset: bool,
    fallback: Fallback<'a>,
}

/// What happens if the variable is unset.
enum Fallback<'a> {
    Default(&'a str),
    Error(&'a str),
}

impl<'a> Reference<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let inside = text.strip_circumfix("${", '}')?;
        let rest = inside.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
        let name = inside.strip_suffix(rest)?;
        if !name.starts_with(|c: char| !c.is_ascii_digit()) {
            return None;
        }
        let fallback = match rest.strip_prefix(':').unwrap_or(rest).split_at_checked(1) {
            Some(("-", default)) => Fallback::Default(default),
            Some(("?", message)) => Fallback::Error(message),
            _ if rest.is_empty() => Fallback::Error(""),
            _ => return None,
        };
        Some(Self { name, is_empty_unset: rest.starts_with(':'), fallback })
    }

    fn default(&self) -> Option<&'a str> {
        if let Fallback::Default(default) = self.fallback { Some(default) } else { None }
    }
}

const MALFORMED: &str = "an environment variable must be the whole value, as ${NAME}, ${NAME:-default} or ${NAME:?message}, \
    without quotes or $ in the default (write $${ for a literal ${)";

const EMBEDDED: &str = "an environment variable inside a value is not replaced (write $${ for a literal ${)";

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Result<String, String> {
        let environment = |name: &str| match name {
            "SET" => Ok("value\n".to_owned()),
            "EMPTY" => Ok(String::new()),
            _ => Err(VarError::NotPresent),
        };
        expand_in(text, environment).map(|expanded| expanded.value)
    }

    #[test]
    fn references_mean_what_they_mean_to_a_shell() {
        for text in ["${SET}", "${SET:-x}", "${SET-x}", "${SET:?x}", "${SET?}", "${NONE-value}", "${EMPTY:-value}", "${NONE:-${SET}}"] {
            assert_eq!(value(text).as_deref(), Ok("value"), "{text}");
        }
        for text in ["${EMPTY}", "${EMPTY-x}", "${EMPTY?x}", "${EMPTY:-}"] {
            assert_eq!(value(text), Err("the environment variable EMPTY is empty".into()), "{text}");
        }
        assert_eq!(value("${NONE:?ask Ann}"), Err("there is no environment variable NONE (ask Ann)".into()));
        assert_eq!(Vec::from_iter(variables("${A:-${B:?x}}")), ["A", "B"]);
    }

    #[test]
    fn what_only_resembles_a_reference_is_refused() {
        for text in ["${SET", "${SET}:1", "${2}", "${}", "${a b}", "${SET:}", "${SET:+x}", "${SET:=x}", "${SET:-a}${SET}", "${SET:-$B}"] {
            assert_eq!(value(text), Err(MALFORMED.into()), "{text}");
        }
        assert_eq!(value(" ${SET}"), Err(EMBEDDED.into()));
    }

    #[test]
    fn any_text_can_be_written() {
        for text in ["$SET", "a$$b", "a${b"] {
            assert_eq!(value(text).as_deref(), Ok(text));
        }
        for text in ["${SET}", "$${SET}", "a${b}${", "$"] {
            assert_eq!(value(&escape(text)).as_deref(), Ok(text));
        }
    }
}
