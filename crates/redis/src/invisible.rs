//! Names the characters that a reader does not see, or takes for an ordinary space.

use std::ops::RangeInclusive;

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
        _ if INVISIBLE.iter().any(|range| range.contains(&c)) => Some("an invisible character"),
        _ if c.is_control() => Some("a control character"),
        _ if c.is_whitespace() => Some("an unusual space"),
        _ => None,
    }
}

/// Unicode's `Default_Ignorable_Code_Point`, and the separators of lines and paragraphs.
const INVISIBLE: &[RangeInclusive<char>] = &[
    '\u{ad}'..='\u{ad}',
    '\u{34f}'..='\u{34f}',
    '\u{61c}'..='\u{61c}',
    '\u{115f}'..='\u{1160}',
    '\u{17b4}'..='\u{17b5}',
    '\u{180b}'..='\u{180f}',
    '\u{200b}'..='\u{200f}',
    '\u{2028}'..='\u{202e}',
    '\u{2060}'..='\u{206f}',
    '\u{3164}'..='\u{3164}',
    '\u{fe00}'..='\u{fe0f}',
    '\u{feff}'..='\u{feff}',
    '\u{ffa0}'..='\u{ffa0}',
    '\u{fff0}'..='\u{fff8}',
    '\u{1bca0}'..='\u{1bca3}',
    '\u{1d173}'..='\u{1d17a}',
    '\u{e0000}'..='\u{e0fff}',
];
