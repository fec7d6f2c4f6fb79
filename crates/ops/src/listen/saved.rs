//! Reads a saved log, which may be compressed. Its first bytes tell the format, so this also works for a pipe.
//!
//! A log may come in these forms:
//!
//! - as UTF-8, or UTF-16 with a byte-order mark, and compressed with gzip or zstd, even if the compression was interrupted;
//! - with any prefix on each line, such as that of `docker logs -t`, Compose or `grep -n`, and with a terminal's colours;
//! - with each line inside a JSON string, as in Docker's log files, or inside a field of a CSV export;
//! - with lines that were shortened after their keys.
//!
//! Of a line it reads 2 MiB, and `weft advise` places 128 keys of a request.

use std::io::{BufRead as _, BufReader, Cursor, ErrorKind, Read};

use anyhow::{Result, bail};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use weft_advise::Log;

/// The text of `input`, which may be compressed with gzip or zstd. UTF-16 with a byte-order mark becomes UTF-8.
pub(crate) fn unpacked<'a>(mut input: impl Read + 'a) -> Result<Box<dyn Read + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(MAGIC_BYTES_MAX).read_to_end(&mut start)?;
    if let Some((_, format, command)) = OTHER_FORMATS.iter().find(|(magic, ..)| start.starts_with(magic)) {
        bail!("it is compressed with {format}; use `{command} FILE | weft … --from -`");
    }
    let input = Cursor::new(start.clone()).chain(input);
    let text: Box<dyn Read + 'a> = if start.starts_with(GZIP) {
        Box::new(MultiGzDecoder::new(input))
    } else if start.starts_with(ZSTD) {
        Box::new(zstd::Decoder::new(input)?)
    } else {
        Box::new(input)
    };
    Ok(Box::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).build(text)))
}

/// Reads what `redis-cli monitor` has written, as text or compressed.
pub fn read_log(input: impl Read) -> Result<Log> {
    let mut input = BufReader::new(unpacked(input)?);
    let mut log = Log::default();
    loop {
        let bytes = match input.fill_buf() {
            Ok([]) => return Ok(log),
            Ok(bytes) => bytes,
            // Ctrl-C ends both commands of `redis-cli monitor | gzip`, which leaves such a file.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof && log.time().is_some() => {
                log.source.notes.push("The compressed file is incomplete. It was read as far as it goes.");
                log.drop_partial_line();
                return Ok(log);
            }
            Err(error) => return Err(error.into()),
        };
        let len = bytes.len();
        log.read(bytes)?;
        input.consume(len);
    }
}

const MAGIC_BYTES_MAX: u64 = 4;
const GZIP: &[u8] = b"\x1f\x8b";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";

/// The first bytes of a format, its name, and the command that unpacks it.
const OTHER_FORMATS: [(&[u8], &str, &str); 3] =
    [(b"PK\x03\x04", "zip", "unzip -p"), (b"BZh", "bzip2", "bzcat"), (b"\xfd7zX", "xz", "xzcat")];
