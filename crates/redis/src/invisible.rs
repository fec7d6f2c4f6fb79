//! Names the characters that a reader does not see, or takes for an ordinary space.

/// The first such character of `text`, as in "a no-break space, U+00A0".
pub fn first_in(text: &str) -> Option<String> {
    text.chars().find_map(|c| Some(format!("{}, U+{:04X}", name(c)?, u32::from(c))))
}

/// What to call `c`, if it is such a character.
pub fn name(c: char) -> Option<&'static str> {
    match c {
        ' ' => None,
        '\t' => Some("a tab"),
        '\u{a0}' | '\u{202f}' => Some("a no-break space"),
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}' => {
            Some("an invisible character")
        }
        _ if c.is_control() => Some("a control character"),
        _ if c.is_whitespace() => Some("an unusual space"),
        _ => None,
    }
}
