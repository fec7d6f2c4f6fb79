//! The file of a backup. Format 2 is written, and format 1 is read too.
//!
//! Records lie in compressed blocks of a bounded size. No byte of a block is used before its checksum is right, and each checksum covers
//! the one before. The file gets its name only when it is whole and on the disk. A pipe cannot take a failed attempt back, so a mark
//! there tells the reader to begin again.
//!
//! Format 2 begins with the line `weft backup 2`. Blocks follow. Binary numbers are little-endian.
//!
//! | Part of a block | Bytes |
//! |---|---|
//! | the length of its content, from 1 to 524,288 | 4 |
//! | CRC-64/XZ of the previous block's checksum (at first 0) and of its content | 8 |
//! | its content: a zstd frame of at most 262,144 uncompressed bytes | |
//!
//! In a pipe, the line `begin again` can stand between two blocks. All blocks before it are void, and the checksums start over.
//!
//! The contents together are records. A record is a letter, the number of its words in 4 bytes, and the words. Each word has its length
//! before it, in 4 bytes. Numbers in words are decimal, and times are milliseconds since 1970.
//!
//! | Letter | Words | Meaning |
//! |---|---|---|
//! | `V` | database, key, expiry or 0, DUMP without its last 8 bytes | the key's new state; an empty DUMP says that it does not exist |
//! | `W` | database, a command's words | a write from the replication stream |
//! | `O` | number | the shard of the following `V` and `W` records, at first 0. A flush deletes only that shard's keys. |
//! | `F` | name, text | a library of functions |
//! | `S`, `R` | digest, text | a script of SCRIPT LOAD; one of EVAL |
//! | `L` | database, key | a key of a pending transaction |
//! | `C` | database, a command's words | a command of a pending transaction |
//! | `I` | | only in `incomplete-TIME.weft` |
//! | `E` | time | the cut; the file ends here |
//!
//! Version 0.2.0 writes and reads only format 1, which still restores. It begins with `weft backup 1`, and its blocks have up to 65,536
//! bytes without compression. It has no `W` or `O`, and instead of `V` it has `K` with the whole DUMP.

use std::cell::Cell;
use std::fmt::{self, Display, Formatter};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Error, Result, bail, ensure};
use bytes::{Buf as _, Bytes};
use crc::{CRC_64_XZ, Crc, Table};
use weft_redis::dump;
use zstd::bulk::{Compressor, Decompressor};

use crate::copier::Entry;
use crate::job::{Lasting, leave_stdout, unix_ms};

/// One fact of a backup. A number before the others is a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// The state of a key. It replaces what earlier records say of it.
    Key(u32, Entry),
    /// The words of a command that a server has passed on to its replicas.
    Write(u32, Vec<Bytes>),
    /// Which server the keys and writes are of from here on; at first 0.
    Source(u32),
    /// The name and the text of a library of functions.
    Library(Bytes, Bytes),
    /// The digest and the text of a script of SCRIPT LOAD, and of one of EVAL.
    Loaded(Bytes, Bytes),
    Run(Bytes, Bytes),
    /// A key of a pending transaction, and the words of one of its commands.
    Locked(u32, Bytes),
    Command(u32, Vec<Bytes>),
    /// The attempt has failed before its cut.
    Incomplete,
    /// The last record, with the time of the cut in milliseconds since 1970.
    End(u64),
}

impl Record {
    fn into_words(self) -> (u8, Vec<Bytes>) {
        let text = |number: u64| Bytes::from(number.to_string());
        match self {
            // The checksum of a DUMP would be most of a small key after compression.
            Self::Key(db, Entry { key, expiry, dump, .. }) => {
                (b'V', vec![text(db.into()), key, text(expiry), dump.slice(..dump.len().saturating_sub(8))])
            }
            Self::Write(db, words) => (b'W', [vec![text(db.into())], words].concat()),
            Self::Source(source) => (b'O', vec![text(source.into())]),
            Self::Library(name, text) => (b'F', vec![name, text]),
            Self::Loaded(digest, text) => (b'S', vec![digest, text]),
            Self::Run(digest, text) => (b'R', vec![digest, text]),
            Self::Locked(db, key) => (b'L', vec![text(db.into()), key]),
            Self::Command(db, words) => (b'C', [vec![text(db.into())], words].concat()),
            Self::Incomplete => (b'I', Vec::new()),
            Self::End(time) => (b'E', vec![text(time)]),
        }
    }

    fn of(kind: u8, words: &[Bytes]) -> Option<Self> {
        let db = || number(words.first()?).filter(|db| *db <= u16::MAX.into()).map(|db| db as u32);
        Some(match (kind, words) {
            (b'K' | b'V', [_, key, expiry, dump]) => {
                let dump = if kind == b'K' || dump.is_empty() { dump.clone() } else { [&dump[..], &dump::checksum(dump)].concat().into() };
                Self::Key(db()?, Entry { expiry: number(expiry)?, dump, ..Entry::absent(key.clone()) })
            }
            (b'W', [_, words @ ..]) if !words.is_empty() => Self::Write(db()?, words.to_vec()),
            (b'O', [source]) => Self::Source(number(source)?.try_into().ok()?),
            (b'F', [name, text]) => Self::Library(name.clone(), text.clone()),
            (b'S', [digest, text]) => Self::Loaded(digest.clone(), text.clone()),
            (b'R', [digest, text]) => Self::Run(digest.clone(), text.clone()),
            (b'L', [_, key]) => Self::Locked(db()?, key.clone()),
            (b'C', [_, words @ ..]) if !words.is_empty() => Self::Command(db()?, words.to_vec()),
            (b'I', []) => Self::Incomplete,
            (b'E', [time]) => Self::End(number(time)?),
            _ => return None,
        })
    }
}

/// The folder of a backup that this process writes, or the standard output. Dropping it deletes a file that has no end.
pub(super) struct Folder {
    path: PathBuf,
    /// Has the lock of a folder.
    handle: File,
    is_begun: Cell<bool>,
    /// The file of the failed attempt that has got furthest, and its number of keys. A shard may have lost these since.
    incomplete: PathBuf,
    keys_kept: Cell<u64>,
}

impl Folder {
    /// Makes the folder at `path` if it is missing, and keeps other backups out of it.
    pub(super) fn claim(path: &Path) -> Result<Self> {
        let handle = if is_standard(path) {
            ensure!(!io::stdout().is_terminal(), "the standard output is a terminal; send the backup to a pipe or a file");
            leave_stdout();
            io::stdout().as_fd().try_clone_to_owned()?.into()
        } else {
            let opened = DirBuilder::new().recursive(true).mode(0o700).create(path).and_then(|()| File::open(path));
            let handle = opened.with_context(|| format!("cannot use the folder {}", path.display()))?;
            ensure!(!matches!(handle.try_lock(), Err(fs::TryLockError::WouldBlock)), "another backup writes to {}", path.display());
            ensure!(path.join(NAME).symlink_metadata().is_err(), "{} has a backup already; name another folder", path.display());
            handle
        };
        let incomplete = path.join(format!("incomplete-{}.weft", unix_ms()));
        Ok(Self { path: path.to_owned(), handle, is_begun: Cell::new(false), incomplete, keys_kept: Cell::new(0) })
    }

    /// The file that a failed attempt has left.
    pub(super) fn kept(&self) -> Option<&Path> {
        (self.keys_kept.get() > 0).then_some(&self.incomplete)
    }

    /// Begins the file anew.
    pub(super) fn writer(&self) -> Result<Writer<'_>> {
        let (opened, head) = if is_standard(&self.path) {
            (self.handle.try_clone(), if self.is_begun.replace(true) { AGAIN } else { HEAD })
        } else {
            let _ = fs::remove_file(self.path.join(PARTIAL));
            (OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path.join(PARTIAL)), HEAD)
        };
        let file = opened.and_then(|mut file| file.write_all(head).map(|()| file)).map_err(|error| self.failure(&error))?;
        let (compressor, size) = (Compressor::new(LEVEL)?, head.len() as u64);
        Ok(Writer { folder: self, file, compressor, block: Vec::new(), checksum: 0, size, keys: 0, source: 0 })
    }

    fn failure(&self, error: &io::Error) -> Error {
        Lasting(format!("cannot write to {self}: {error}")).into()
    }
}

impl Display for Folder {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if is_standard(&self.path) { f.write_str("the standard output") } else { self.path.display().fmt(f) }
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !is_standard(&self.path) {
            let _ = fs::remove_file(self.path.join(PARTIAL));
        }
    }
}

/// Appends records.
pub(super) struct Writer<'a> {
    folder: &'a Folder,
    file: File,
    compressor: Compressor<'static>,
    block: Vec<u8>,
    checksum: u64,
    size: u64,
    keys: u64,
    source: u32,
}

impl Writer<'_> {
    pub(super) fn write(&mut self, record: Record) -> Result<()> {
        if matches!(record, Record::Source(source) if std::mem::replace(&mut self.source, source) == source) {
            return Ok(());
        }
        self.keys += u64::from(matches!(record, Record::Key(..)));
        let (kind, words) = record.into_words();
        let len = |len: usize| u32::try_from(len).map(u32::to_le_bytes).map_err(|_| io::Error::other("a value has over 4 GiB"));
        let mut write = || {
            self.append(&[kind])?;
            self.append(&len(words.len())?)?;
            words.iter().try_for_each(|word| self.append(&len(word.len())?).and_then(|()| self.append(word)))
        };
        write().map_err(|error| self.folder.failure(&error))
    }

    /// Makes it a whole backup of the cut at `time`. Returns its size.
    pub(super) fn finish(mut self, time: u64) -> Result<u64> {
        let size = self.end(time, &self.folder.path.join(NAME))?;
        if self.folder.keys_kept.take() > 0 {
            let _ = fs::remove_file(&self.folder.incomplete);
        }
        Ok(size)
    }

    /// Keeps what an attempt has read until it failed at `time`, unless an earlier one has read more.
    pub(super) fn keep(mut self, time: u64) -> Result<()> {
        if self.keys > self.folder.keys_kept.get() && !is_standard(&self.folder.path) {
            self.write(Record::Incomplete)?;
            self.end(time, &self.folder.incomplete)?;
            self.folder.keys_kept.set(self.keys);
        }
        Ok(())
    }

    /// Ends the file, and gives it its `name` when it is on the disk. Returns its size.
    fn end(&mut self, time: u64, name: &Path) -> Result<u64> {
        self.write(Record::End(time))?;
        let Folder { path, handle, .. } = self.folder;
        let mut finish = || {
            self.end_block()?;
            if self.file.metadata()?.is_file() {
                self.file.sync_all()?;
            }
            if !is_standard(path) {
                fs::rename(path.join(PARTIAL), name)?;
                handle.sync_all()?;
            }
            io::Result::Ok(self.size)
        };
        finish().map_err(|error| self.folder.failure(&error))
    }

    fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((filling, rest @ [_, ..])) = bytes.split_at_checked(BLOCK_BYTES - self.block.len()) {
            self.block.extend_from_slice(filling);
            self.end_block()?;
            bytes = rest;
        }
        self.block.extend_from_slice(bytes);
        Ok(())
    }

    fn end_block(&mut self) -> io::Result<()> {
        let content = self.compressor.compress(&self.block)?;
        self.checksum = checksum(self.checksum, &content);
        let block = [&(content.len() as u32).to_le_bytes()[..], &self.checksum.to_le_bytes(), &content].concat();
        self.size += block.len() as u64;
        self.file.write_all(&block).map(|()| self.block.clear())
    }
}

/// Reads records.
pub(crate) struct Reader<'a> {
    name: &'a str,
    file: &'a File,
    /// `None` for format 1.
    decompressor: Option<Decompressor<'static>>,
    /// The length of the file, and where the next block begins.
    len: u64,
    pub(super) position: u64,
    /// What is left of the present block.
    block: Bytes,
    checksum: u64,
}

impl<'a> Reader<'a> {
    /// Begins at the first record of the last attempt in `file`, which is called `name`.
    pub(super) fn new(name: &'a str, file: &'a File) -> Result<Self> {
        let mut this = Self { name, file, decompressor: None, len: file.metadata()?.len(), position: 0, block: Bytes::new(), checksum: 0 };
        let head = this.bytes(HEAD.len())?;
        ensure!(head.starts_with(MAGIC), "{name} is no backup of weft's and no RDB file, or is damaged");
        if head == HEAD_1 {
            return Ok(this);
        }
        ensure!(head == HEAD, "{name} has a format that this version does not know, or is damaged");
        let mut position = this.position;
        while this.position < this.len {
            if this.block_head()?.map(|(len, _)| this.position += len as u64).is_none() {
                position = this.position;
            }
        }
        Ok(Self { position, decompressor: Some(Decompressor::new()?), ..this })
    }

    /// The next record. It gives [`Record::End`] only at the end of a whole file.
    pub(super) fn next(&mut self) -> Result<Record> {
        let (kind, count) = (self.take(1)?[0], self.length()?);
        ensure!(count <= if matches!(kind, b'C' | b'W') { WORDS_MAX } else { 4 }, self.damage());
        let (mut words, mut room) = (Vec::new(), RECORD_BYTES_MAX);
        for _ in 0..count {
            let len = self.length()?;
            room = room.checked_sub(len.into()).with_context(|| self.damage())?;
            words.push(self.take(len as usize)?);
        }
        let is_last = self.block.is_empty() && self.position == self.len;
        Record::of(kind, &words).filter(|record| is_last || !matches!(record, Record::End(_))).with_context(|| self.damage())
    }

    fn length(&mut self) -> Result<u32> {
        self.block.try_get_u32_le().or_else(|_| Ok(self.take(4)?.get_u32_le()))
    }

    /// A copy of the next `count` bytes of the blocks. Memory is taken only for those that are there.
    fn take(&mut self, count: usize) -> Result<Bytes> {
        let mut taken = self.block.split_to(count.min(self.block.len())).to_vec();
        while taken.len() < count {
            let (len, stored) = self.block_head()?.with_context(|| self.damage())?;
            self.block = self.bytes(len)?;
            self.checksum = checksum(self.checksum, &self.block);
            ensure!(self.checksum == stored, self.damage());
            if let Some(decompressor) = &mut self.decompressor {
                self.block = decompressor.decompress(&self.block, BLOCK_BYTES).with_context(|| self.damage())?.into();
            }
            taken.extend_from_slice(&self.block.split_to(self.block.len().min(count - taken.len())));
        }
        Ok(taken.into())
    }

    /// The length and the checksum of the next block. `None` where an attempt begins again.
    fn block_head(&mut self) -> Result<Option<(usize, u64)>> {
        let mut head = self.bytes(AGAIN.len())?;
        let block = (head != AGAIN).then(|| (head.get_u32_le() as usize, head.get_u64_le()));
        ensure!(block.is_none_or(|(len, _)| (1..=2 * BLOCK_BYTES).contains(&len)), self.damage());
        Ok(block)
    }

    /// The next `count` bytes of the file.
    fn bytes(&mut self, count: usize) -> Result<Bytes> {
        let mut bytes = vec![0; count];
        match self.file.read_exact_at(&mut bytes, self.position) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => bail!("{} is truncated or damaged: it ends too early", self.name),
            read => read.with_context(|| format!("cannot read {}", self.name))?,
        }
        self.position += count as u64;
        Ok(bytes.into())
    }

    fn damage(&self) -> String {
        format!("{} is damaged before byte {}", self.name, self.position)
    }
}

/// Whether `path` stands for the standard input or output.
pub(super) fn is_standard(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// The backup in the folder at `path`, or the file there.
pub(super) fn locate(path: &Path) -> Result<PathBuf> {
    let file = if path.is_dir() { path.join(NAME) } else { path.to_owned() };
    ensure!(file.exists() || !path.join(PARTIAL).exists(), "the backup in {} was not finished", path.display());
    let about = fs::metadata(&file).with_context(|| format!("{} has no backup", path.display()))?;
    ensure!(about.is_file() || file == path, "{} is no file", file.display());
    Ok(file)
}

/// The decimal number in `word`.
pub(super) fn number(word: &[u8]) -> Option<u64> {
    str::from_utf8(word).ok()?.parse::<i64>().ok()?.try_into().ok()
}

fn checksum(before: u64, block: &[u8]) -> u64 {
    static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);
    let mut digest = CRC.digest();
    digest.update(&before.to_le_bytes());
    digest.update(block);
    digest.finalize()
}

const NAME: &str = "backup.weft";
const PARTIAL: &str = "backup.partial";
pub(super) const MAGIC: &[u8] = b"weft backup ";
const HEAD_1: &[u8] = b"weft backup 1\n";
const HEAD: &[u8] = b"weft backup 2\n";
/// It stands in the place of a block's length and checksum.
const AGAIN: &[u8] = b"begin again\n";

const BLOCK_BYTES: usize = 256 * 1024;
/// The fastest of zstd's usual levels keeps up with a server that sends its snapshot.
const LEVEL: i32 = 1;

/// The longest value with the longest key.
const RECORD_BYTES_MAX: u64 = 5 << 30;

/// More words than a transaction's queue has room for by default.
const WORDS_MAX: u32 = 1 << 26;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn records(dump_bytes: usize) -> Vec<Record> {
        let entry = Entry { expiry: 7, dump: dump::with_footer(vec![b'v'; dump_bytes], 9), ..Entry::absent("k".into()) };
        let command = Record::Command(3, vec!["INCR".into(), "".into()]);
        vec![Record::Key(3, entry), Record::Library("l".into(), "t".into()), Record::Locked(0, "".into()), command]
    }

    fn written(records: &[Record]) -> Vec<u8> {
        let temporary = tempfile::tempdir().unwrap();
        let folder = Folder::claim(temporary.path()).unwrap();
        let mut writer = folder.writer().unwrap();
        records.iter().for_each(|record| writer.write(record.clone()).unwrap());
        writer.finish(9).unwrap();
        fs::read(temporary.path().join(NAME)).unwrap()
    }

    fn read(bytes: &[u8]) -> Result<Vec<Record>> {
        let mut file = tempfile::tempfile()?;
        file.write_all(bytes)?;
        let mut reader = Reader::new("it", &file)?;
        std::iter::repeat_with(|| reader.next()).take_while(|record| !matches!(record, Ok(Record::End(9)))).collect()
    }

    fn in_one_block(block: &[u8]) -> Vec<u8> {
        [HEAD_1, &(block.len() as u32).to_le_bytes(), &checksum(0, block).to_le_bytes(), block].concat()
    }

    #[test]
    fn format_1_stays_as_it_is() {
        let block = b"L\x02\0\0\0\x01\0\0\x003\x01\0\0\0kE\x01\0\0\0\x01\0\0\x009";
        assert_eq!(read(&in_one_block(block)).unwrap(), [Record::Locked(3, "k".into())]);
        assert_eq!(checksum(u64::from_le_bytes(*b"12345678"), b"9"), 0x995d_c9bb_df19_39fa);
    }

    #[test]
    fn records_are_read_back_wherever_a_block_ends() {
        for size in (BLOCK_BYTES - 105..BLOCK_BYTES).chain([0, 3 * BLOCK_BYTES]) {
            assert_eq!(read(&written(&records(size))).unwrap(), records(size));
        }
    }

    #[test]
    fn each_truncation_each_changed_byte_and_an_addition_are_refused() {
        let whole = written(&records(5));
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 0x81;
            assert!(read(&whole[..at]).is_err() && read(&changed).is_err(), "{at}");
        }
        assert!(read(&[&whole[..], b"\n"].concat()).is_err());
    }

    #[test]
    fn a_missing_block_is_refused_although_its_neighbours_fit() {
        let mut bytes = written(&vec![Record::Locked(0, vec![b'k'; BLOCK_BYTES - 14].into()); 3]);
        let len = (&bytes[HEAD.len()..]).get_u32_le() as usize;
        bytes.drain(HEAD.len()..HEAD.len() + 12 + len);
        assert!(read(&bytes).unwrap_err().to_string().contains("is damaged"));
    }

    #[test]
    fn claimed_lengths_are_refused_although_their_checksum_is_right() {
        for block in [&b"K\xff\xff\xff\xff"[..], b"C\xff\xff\xff\x03", b"K\x04\0\0\0\xff\xff\xff\xff", b"K\0\0\0\0"] {
            assert!(read(&in_one_block(block)).unwrap_err().to_string().contains("damaged"));
        }
    }
}
