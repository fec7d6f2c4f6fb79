//! Removes what terminals, log collectors and editors put around a line of MONITOR.

use memchr::memmem;

/// The line of MONITOR inside `saved`. If there is none, returns the text without its decoration.
pub(super) fn line(saved: &[u8]) -> Vec<u8> {
    let plain = plain_text(saved);
    let mut text = &plain[time_position(&plain).unwrap_or(0)..];
    let Some(quote) = memchr::memchr(b'"', text) else { return text.trim_ascii().to_vec() };
    // Docker's log files and `redis-cli --csv` have each line inside a string, so its first quote is escaped.
    if text[..quote].ends_with(b"\\")
        && let Some(Ok(string)) = serde_json::Deserializer::from_slice(&[b"\"", text].concat()).into_iter::<String>().next()
    {
        return string.trim_ascii().into();
    }
    // A CSV export doubles each quote, including the one before the command's name.
    if matches!(&text[quote..], [b'"', b'"', letter, ..] if letter.is_ascii_alphabetic()) {
        return csv_field(text);
    }
    // A terminal echoes Ctrl-C, and may print its prompt right after it.
    if let Some(last_quote) = memchr::memrchr(b'"', text)
        && text[last_quote..].starts_with(b"\"^C")
    {
        text = &text[..=last_quote];
    }
    text.trim_ascii().to_vec()
}

/// Whether `text` is empty, or a message that belongs to an ordinary run of `redis-cli monitor`.
pub(super) fn is_remark(text: &[u8]) -> bool {
    matches!(text, b"" | b"OK" | b"+OK") || REMARKS.iter().any(|remark| text.starts_with(remark))
}

/// Decodes a quoted CSV field. `text` starts after its opening quote, and may go on with other fields.
fn csv_field(text: &[u8]) -> Vec<u8> {
    let mut field = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        if byte == b'"' && bytes.next() != Some(b'"') {
            break;
        }
        field.push(byte);
    }
    field
}

/// `text` without colours, byte order marks and typographic characters.
fn plain_text(mut text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    while let Some(at) = text.iter().position(|byte| !(b' '..=b'~').contains(byte)) {
        plain.extend_from_slice(&text[..at]);
        text = &text[at..];
        if let Some(sequence) = text.strip_prefix(b"\x1b[") {
            let end = sequence.iter().position(u8::is_ascii_alphabetic);
            text = end.map_or(&[], |end| &sequence[end + 1..]);
        } else if let Some((found, replacement)) = REPLACEMENTS.iter().find(|(found, _)| text.starts_with(found)) {
            plain.extend_from_slice(replacement);
            text = &text[found.len()..];
        } else {
            plain.push(text[0]);
            text = &text[1..];
        }
    }
    plain.extend_from_slice(text);
    plain
}

/// Where the first `SECONDS.FRACTION [DATABASE ` begins. Whatever precedes it is a prefix, such as a container's name or another time.
fn time_position(text: &[u8]) -> Option<usize> {
    let trailing_digits = |text: &[u8]| text.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    memmem::find_iter(text, b" [").find_map(|at| {
        let origin = &text[at + 2..];
        let database_len = origin.iter().position(|byte| !byte.is_ascii_digit())?;
        if database_len == 0 || origin[database_len] != b' ' {
            return None;
        }
        let time = text[..at].trim_ascii_end();
        let seconds = time[..time.len() - trailing_digits(time)].strip_suffix(b".")?;
        Some(seconds.len() - trailing_digits(seconds))
    })
}

const REMARKS: [&[u8]; 4] = [b"Warning: Using a password", b"Error: Server closed the connection", b"Error: Connection reset", b"^C"];

const REPLACEMENTS: [(&[u8], &[u8]); 6] = [
    ("\u{feff}".as_bytes(), b""),
    (b"\t", b" "),
    ("\u{a0}".as_bytes(), b" "),
    ("\u{201c}".as_bytes(), b"\""),
    ("\u{201d}".as_bytes(), b"\""),
    ("\u{2033}".as_bytes(), b"\""),
];
