//! Characters that look right and are not.
//!
//! A no-break space, a tab or a Markdown fence is invisible or looks harmless, so an error near one of them names it.

use weft_redis::invisible;

use crate::encoding::Fault;

/// The line, counted from one, and the fault if a character that misleads the eye explains an error on `line`. A line without a colon runs on,
/// so a parser notices some of these characters only on the next line.
pub(super) fn misleading(text: &str, line: usize) -> Option<(usize, Fault)> {
    let says_something = |line: &str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let mut lines = text.lines().enumerate().take(line).collect::<Vec<_>>().into_iter().rev();
    let here = lines.next()?;
    let before = lines.find(|(_, line)| says_something(line));
    [Some(here), before].into_iter().flatten().find_map(|(index, line)| Some((index + 1, fault_in(line)?)))
}

fn fault_in(line: &str) -> Option<Fault> {
    if line.trim_start().starts_with("```") {
        return Some((
            "a Markdown fence, ```, is no part of the configuration".into(),
            "remove this line, and the fence at the other end".into(),
        ));
    }
    if line.chars().take_while(|c| c.is_whitespace() || *c == '-').any(|c| c == '\t') {
        return Some(("a tab; YAML is indented with spaces".into(), "replace it by spaces".into()));
    }
    bare(line).find_map(|c| {
        let name = match c {
            '\u{201c}'..='\u{201f}' | '\u{2018}'..='\u{201b}' | '\u{ab}' | '\u{bb}' => "a typographic quotation mark",
            '\u{ff01}'..='\u{ff5e}' => "a full-width character",
            _ if c.is_ascii() => return None,
            _ => invisible::name(c)?,
        };
        Some((format!("{name}, U+{:04X}", u32::from(c)), "type an ordinary one in its place".into()))
    })
}

/// The characters of `line` outside quotation marks and before a comment.
fn bare(line: &str) -> impl Iterator<Item = char> {
    let (mut quote, mut last) = (None, ' ');
    line.chars()
        .take_while(move |c| {
            let is_comment = quote.is_none() && *c == '#' && last.is_whitespace();
            last = *c;
            !is_comment
        })
        .filter(move |c| match quote {
            Some(open) if *c == open => {
                quote = None;
                false
            }
            Some(_) => false,
            None if ['"', '\''].contains(c) => {
                quote = Some(*c);
                false
            }
            None => true,
        })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn characters_that_mislead_are_named_where_they_matter() {
        let problem = |line: &str| fault_in(line).map(|(problem, _)| problem);
        assert_eq!(problem("log:\u{a0}x").unwrap(), "a no-break space, U+00A0");
        assert_eq!(problem("listen: \u{201c}x\u{201d}").unwrap(), "a typographic quotation mark, U+201C");
        assert!(problem("  -\tname: a").unwrap().starts_with("a tab"));
        assert!(problem("```yaml").unwrap().starts_with("a Markdown fence"));
        for harmless in ["a: \"x\u{a0}y\"", "a: 'x\u{a0}y' # \u{a0}", "a: 1\t# one", "# \u{a0}"] {
            assert_eq!(problem(harmless), None, "{harmless:?}");
        }
        assert_eq!(misleading("a:\u{a0}1\n\n# b\nb: 2\nc: 3", 4).unwrap().0, 1);
        assert_eq!(misleading("a:\u{a0}1\nb: 2\nc: 3", 3), None);
    }
}
