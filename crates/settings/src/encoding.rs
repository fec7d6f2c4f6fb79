//! Decodes the text files that operators write.
//!
//! A file is in UTF-8, or in UTF-16 if its byte-order mark says so, as in what PowerShell saves. Other encodings are refused.

use encoding_rs::{Encoding, UTF_8};

/// What is wrong, and what to do.
pub type Fault = (String, String);

/// The text of a file, without its byte-order mark.
///
/// # Errors
/// The line and the fault if the file is in another encoding.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, (usize, Fault)> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    let (at, problem) = if let Some(at) = text.find('\0') {
        (at, ZERO_BYTES.to_owned())
    } else if is_malformed && let Some(at) = text.find(char::REPLACEMENT_CHARACTER) {
        (at, format!("a character here is not {}, so the file is in another encoding", encoding.name()))
    } else {
        return Ok(text.into_owned());
    };
    let line = 1 + text[..at].matches('\n').count();
    Err((line, (problem, "save it as UTF-8".to_owned())))
}

/// The content of a file whose format allows any bytes, such as an ACL file. Converts UTF-16 to UTF-8, and removes a byte-order mark.
///
/// # Errors
/// The file is in UTF-32, or in UTF-16 that is damaged or lacks its mark.
pub fn normalize(bytes: &[u8]) -> Result<Vec<u8>, Fault> {
    let (encoding, mark_len) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    if encoding == UTF_8 && !bytes.contains(&0) {
        return Ok(bytes[mark_len..].to_vec());
    }
    decode(bytes).map(String::into_bytes).map_err(|(_, fault)| fault)
}

const ZERO_BYTES: &str = "the file has zero bytes, so it is binary, in UTF-16 without a byte-order mark, or in UTF-32";

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn what_editors_and_shells_save_is_read() {
        let text = "password: \"Zürich 🔑\"\r\n";
        let marked = format!("\u{feff}{text}");
        assert_eq!(decode(text.as_bytes()).unwrap(), text);
        assert_eq!(decode(marked.as_bytes()).unwrap(), text);
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(decode(&Vec::from_iter(marked.encode_utf16().flat_map(order))).unwrap(), text);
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
        for wide in [&b"\xFF\xFE\0\0a\0\0\0"[..], b"a\0b\0", b"\0a\0b"] {
            assert_eq!(fault(wide).1.0, ZERO_BYTES);
            assert_eq!(normalize(wide).unwrap_err().0, ZERO_BYTES);
        }
        for broken in [&b"\xFF\xFEa\0b"[..], b"\xFF\xFE\0\xD8a\0"] {
            assert!(fault(broken).1.0.starts_with("a character here is not UTF-16LE"));
        }
    }
}
