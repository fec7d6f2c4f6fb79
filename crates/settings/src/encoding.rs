//! Decodes the text files that operators write.
//!
//! Editors and shells save UTF-8 and UTF-16, with or without a byte-order mark; all of these are read. Other encodings cannot be told apart,
//! so they are refused.

/// What is wrong, and what to do.
pub type Fault = (String, String);

/// The text of a file, without its byte-order mark.
///
/// # Errors
/// The line and the fault if the file is neither UTF-8 nor UTF-16.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, (usize, Fault)> {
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

/// The content of a file whose format allows any bytes, such as an ACL file. Converts UTF-16 to UTF-8, and removes a byte-order mark.
///
/// # Errors
/// The file is in UTF-32 or in damaged UTF-16.
pub fn normalize(bytes: &[u8]) -> Result<Vec<u8>, Fault> {
    match bytes {
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [0, ..] | [_, 0, ..] => decode(bytes).map(String::into_bytes).map_err(|(_, fault)| fault),
        [0xEF, 0xBB, 0xBF, rest @ ..] => Ok(rest.to_vec()),
        _ => Ok(bytes.to_vec()),
    }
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
}
