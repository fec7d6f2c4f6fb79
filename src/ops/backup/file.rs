//! The file of a backup, format 1. `docs/backup.md` describes its bytes.
//!
//! Records lie in blocks of a bounded size. No byte of a block is used before its checksum is right, and each checksum covers the one before.
//! The file gets its name only when it is whole and on the disk.

use std::cell::Cell;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Error, Result, bail, ensure};
use bytes::{Buf as _, Bytes};
use crc::{CRC_64_XZ, Crc, Table};

use crate::ops::copier::Entry;
use crate::ops::job::{Lasting, unix_ms};

/// One fact of a backup. A number before the others is a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// The state of a key. The last one counts.
    Key(u32, Entry),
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
            Self::Key(db, Entry { key, expiry, dump, .. }) => (b'K', vec![text(db.into()), key, text(expiry), dump]),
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
        let number = |word: &Bytes| u64::try_from(str::from_utf8(word).ok()?.parse::<i64>().ok()?).ok();
        let db = || number(words.first()?).filter(|db| *db <= u16::MAX.into()).map(|db| db as u32);
        Some(match (kind, words) {
            (b'K', [_, key, expiry, dump]) => {
                Self::Key(db()?, Entry { expiry: number(expiry)?, dump: dump.clone(), ..Entry::absent(key.clone()) })
            }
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

/// The folder of a backup that this process writes. Dropping it deletes a file that has no end.
pub(super) struct Folder {
    path: PathBuf,
    /// Has the lock.
    handle: File,
    /// The file of the failed attempt that has got furthest, and its number of keys. A shard may have lost these since.
    incomplete: PathBuf,
    keys_kept: Cell<u64>,
}

impl Folder {
    /// Makes the folder at `path` if it is missing, and keeps other backups out of it.
    pub(super) fn claim(path: &Path) -> Result<Self> {
        let opened = DirBuilder::new().recursive(true).mode(0o700).create(path).and_then(|()| File::open(path));
        let handle = opened.with_context(|| format!("cannot use the folder {}", path.display()))?;
        ensure!(!matches!(handle.try_lock(), Err(fs::TryLockError::WouldBlock)), "another backup writes to {}", path.display());
        ensure!(path.join(NAME).symlink_metadata().is_err(), "{} has a backup already; name another folder", path.display());
        let incomplete = path.join(format!("incomplete-{}.weft", unix_ms()));
        Ok(Self { path: path.to_owned(), handle, incomplete, keys_kept: Cell::new(0) })
    }

    /// The file that a failed attempt has left.
    pub(super) fn kept(&self) -> Option<&Path> {
        (self.keys_kept.get() > 0).then_some(&self.incomplete)
    }

    /// Begins the file anew.
    pub(super) fn writer(&self) -> Result<Writer<'_>> {
        let partial = self.path.join(PARTIAL);
        let _ = fs::remove_file(&partial);
        let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(partial);
        let file = created.and_then(|mut file| file.write_all(HEAD).map(|()| file)).map_err(|error| self.failure(&error))?;
        Ok(Writer { folder: self, file, block: Vec::new(), checksum: 0, keys: 0 })
    }

    fn failure(&self, error: &io::Error) -> Error {
        Lasting(format!("cannot write to {}: {error}", self.path.display())).into()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.path.join(PARTIAL));
    }
}

/// Appends records.
pub(super) struct Writer<'a> {
    folder: &'a Folder,
    file: File,
    block: Vec<u8>,
    checksum: u64,
    keys: u64,
}

impl Writer<'_> {
    pub(super) fn write(&mut self, record: Record) -> Result<()> {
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
        if self.keys > self.folder.keys_kept.get() {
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
            self.file.sync_all()?;
            fs::rename(path.join(PARTIAL), name)?;
            handle.sync_all()?;
            self.file.stream_position()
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
        self.checksum = checksum(self.checksum, &self.block);
        self.file.write_all(&[&(self.block.len() as u32).to_le_bytes()[..], &self.checksum.to_le_bytes()].concat())?;
        self.file.write_all(&self.block).map(|()| self.block.clear())
    }
}

/// Reads records.
pub(super) struct Reader {
    path: PathBuf,
    file: File,
    /// The length of the file, and where the next block begins.
    pub(super) len: u64,
    pub(super) position: u64,
    /// What is left of the present block.
    block: Bytes,
    checksum: u64,
}

impl Reader {
    /// Opens the backup in `folder`, or that file.
    pub(super) fn open(folder: &Path) -> Result<Self> {
        let path = if folder.is_file() { folder.to_owned() } else { folder.join(NAME) };
        ensure!(path.is_file() || !folder.join(PARTIAL).exists(), "the backup in {} was not finished", folder.display());
        let about = fs::metadata(&path).with_context(|| format!("{} has no backup", folder.display()))?;
        ensure!(about.is_file(), "{} is no file", path.display());
        let file = File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut this = Self { path, file, len: about.len(), position: 0, block: Bytes::new(), checksum: 0 };
        this.rewind().map(|()| this)
    }

    /// Goes to the first record.
    pub(super) fn rewind(&mut self) -> Result<()> {
        self.file.rewind()?;
        (self.position, self.block, self.checksum) = (0, Bytes::new(), 0);
        let head = self.bytes(HEAD.len())?;
        ensure!(head.starts_with(b"weft backup "), "{} is no backup of weft's, or is damaged", self.path.display());
        ensure!(head == HEAD, "{} has a format that this version does not know, or is damaged", self.path.display());
        Ok(())
    }

    /// The next record. It gives [`Record::End`] only at the end of a whole file.
    pub(super) fn next(&mut self) -> Result<Record> {
        let (kind, count) = (self.take(1)?[0], self.take(4)?.get_u32_le());
        ensure!(count <= if kind == b'C' { WORDS_MAX } else { 4 }, self.damage());
        let words =
            (0..count).map(|_| self.take(4).and_then(|mut len| self.take(len.get_u32_le() as usize))).collect::<Result<Vec<_>>>()?;
        let is_last = self.block.is_empty() && self.position == self.len;
        Record::of(kind, &words).filter(|record| is_last || !matches!(record, Record::End(_))).with_context(|| self.damage())
    }

    /// The next `count` bytes of the blocks. Memory is taken only for those that are there.
    fn take(&mut self, count: usize) -> Result<Bytes> {
        if count <= self.block.len() {
            return Ok(self.block.split_to(count));
        }
        ensure!((count - self.block.len()) as u64 <= self.len.saturating_sub(self.position), self.truncation());
        let mut taken = self.block.to_vec();
        while taken.len() < count {
            let mut head = self.bytes(12)?;
            let (len, stored) = (head.get_u32_le() as usize, head.get_u64_le());
            ensure!((1..=BLOCK_BYTES).contains(&len), self.damage());
            self.block = self.bytes(len)?;
            self.checksum = checksum(self.checksum, &self.block);
            ensure!(self.checksum == stored, self.damage());
            taken.extend_from_slice(&self.block.split_to(len.min(count - taken.len())));
        }
        Ok(taken.into())
    }

    /// The next `count` bytes of the file.
    fn bytes(&mut self, count: usize) -> Result<Bytes> {
        let mut bytes = vec![0; count];
        match self.file.read_exact(&mut bytes) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => bail!(self.truncation()),
            read => read.with_context(|| format!("cannot read {}", self.path.display()))?,
        }
        self.position += count as u64;
        Ok(bytes.into())
    }

    fn damage(&self) -> String {
        format!("{} is damaged before byte {}", self.path.display(), self.position)
    }

    fn truncation(&self) -> String {
        format!("{} is truncated or damaged: it ends too early", self.path.display())
    }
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
const HEAD: &[u8] = b"weft backup 1\n";
const BLOCK_BYTES: usize = 64 * 1024;

/// More words than a transaction's queue has room for by default.
const WORDS_MAX: u32 = 1 << 26;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn records(dump_bytes: usize) -> Vec<Record> {
        let entry = Entry { expiry: 7, dump: vec![b'v'; dump_bytes].into(), ..Entry::absent("k".into()) };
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
        let temporary = tempfile::tempdir()?;
        fs::write(temporary.path().join(NAME), bytes)?;
        let mut reader = Reader::open(temporary.path())?;
        std::iter::repeat_with(|| reader.next()).take_while(|record| !matches!(record, Ok(Record::End(9)))).collect()
    }

    fn in_one_block(block: &[u8]) -> Vec<u8> {
        [HEAD, &(block.len() as u32).to_le_bytes(), &checksum(0, block).to_le_bytes(), block].concat()
    }

    #[test]
    fn format_1_stays_as_it_is() {
        let block = b"L\x02\0\0\0\x01\0\0\x003\x01\0\0\0kE\x01\0\0\0\x01\0\0\x009";
        assert_eq!(written(&[Record::Locked(3, "k".into())]), in_one_block(block));
        assert_eq!(checksum(u64::from_le_bytes(*b"12345678"), b"9"), 0x995d_c9bb_df19_39fa);
    }

    #[test]
    fn records_are_read_back_wherever_a_block_ends() {
        for size in (BLOCK_BYTES - 100..BLOCK_BYTES).chain([0, 3 * BLOCK_BYTES]) {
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
        bytes.drain(HEAD.len()..HEAD.len() + 12 + BLOCK_BYTES);
        assert!(read(&bytes).unwrap_err().to_string().contains("is damaged"));
    }

    #[test]
    fn claimed_lengths_are_refused_although_their_checksum_is_right() {
        for block in [&b"K\xff\xff\xff\xff"[..], b"C\xff\xff\xff\x03", b"K\x04\0\0\0\xff\xff\xff\xff", b"K\0\0\0\0"] {
            assert!(read(&in_one_block(block)).unwrap_err().to_string().contains("damaged"));
        }
    }
}
