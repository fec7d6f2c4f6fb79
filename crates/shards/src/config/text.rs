//! The bytes of a file as text, and characters that look right and are not.
//!
//! Editors and shells save UTF-8 and UTF-16, with or without a byte-order mark; all of these are read. Other encodings cannot be told apart,
//! so they are refused. A no-break space, a tab or a Markdown fence is invisible or looks harmless, so an error near one of them names it.

/// What is wrong, and what to do.
pub(super) type Fault = (String, String);

/// The text of a file, without its byte-order mark.
///
/// # Errors
/// The line and the fault if the file is neither UTF-8 nor UTF-16.
pub(super) fn decode(bytes: &[u8]) -> Result<String, (usize, Fault)> {
    let fault = |line, problem: String| Err((line, (problem, "save it as UTF-8".to_owned())));
    let units = match bytes {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => return fault(1, "the file is in UTF-32".to_owned()),
        [0xFF, 0xFE, rest @ ..] => (rest, u16::from_le_bytes as fn([u8; 2]) -> u16),
        [0xFE, 0xFF, rest @ ..] => (rest, u16::from_be_bytes as fn([u8; 2]) -> u16),
        // Each of these files begins with an ASCII character.
        [1..=255, 0, ..] => (bytes, u16::from_le_bytes as fn([u8; 2]) -> u16),
        [0, 1..=255, ..] => (bytes, u16::from_be_bytes as fn([u8; 2]) -> u16),
        _ => {
            let text = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
            return match std::str::from_utf8(text) {
                Ok(text) => Ok(text.to_owned()),
                Err(error) => {
                    let before = &text[..error.valid_up_to()];
                    let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
                    fault(line, "a character here is not UTF-8, so the file is in another encoding".to_owned())
                }
            };
        }
    };
    let (bytes, number) = units;
    let (pairs, rest) = bytes.as_chunks::<2>();
    match String::from_utf16(&pairs.iter().map(|pair| number(*pair)).collect::<Vec<_>>()) {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => fault(1, "the file begins as UTF-16 and goes on as something else".to_owned()),
    }
}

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
            '\u{a0}' | '\u{202f}' => "a no-break space",
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}' | '\u{feff}' => "an invisible character",
            '\u{201c}'..='\u{201f}' | '\u{2018}'..='\u{201b}' | '\u{ab}' | '\u{bb}' => "a typographic quotation mark",
            '\u{ff01}'..='\u{ff5e}' => "a full-width character",
            _ if c.is_whitespace() && !c.is_ascii() => "an unusual space",
            _ => return None,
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
    fn what_editors_and_shells_save_is_read() {
        let text = "password: \"Zürich 🔑\"\r\n";
        let units = |mark: &str, bytes: fn(u16) -> [u8; 2]| format!("{mark}{text}").encode_utf16().flat_map(bytes).collect::<Vec<_>>();
        for mark in ["", "\u{feff}"] {
            assert_eq!(decode(format!("{mark}{text}").as_bytes()).unwrap(), text);
            assert_eq!(decode(&units(mark, u16::to_le_bytes)).unwrap(), text);
            assert_eq!(decode(&units(mark, u16::to_be_bytes)).unwrap(), text);
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_named() {
        let fault = |bytes: &[u8]| decode(bytes).unwrap_err();
        let (line, (problem, remedy)) = fault(b"a: 1\npassword: Z\xFCrich\n");
        assert_eq!(
            (line, &*problem, &*remedy),
            (2, "a character here is not UTF-8, so the file is in another encoding", "save it as UTF-8")
        );
        assert_eq!(fault(b"\xFF\xFE\0\0a\0\0\0").1.0, "the file is in UTF-32");
        for broken in [&b"\xFF\xFEa\0b"[..], b"\xFF\xFE\0\xD8a\0"] {
            assert!(fault(broken).1.0.starts_with("the file begins as UTF-16"));
        }
    }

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
