//! What `--from` names, as one series of records that can be read again: a backup, or RDB files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{BufMut as _, BytesMut};
use weft_redis::dump::{Item, Snapshot};
use weft_txn::internal_keys;

use crate::backup::file::{self, Reader, Record};
use crate::copier::Entry;

/// The files to restore.
pub(crate) struct Input {
    /// Each with what to call it.
    files: Vec<(String, File)>,
    /// Their bytes together.
    pub(crate) len: u64,
    pub(crate) is_rdb: bool,
}

/// One pass over an [`Input`].
pub(crate) enum Records<'a> {
    Backup(Reader<'a>),
    Rdb(Snapshots<'a>),
}

/// A position in RDB files.
#[derive(Default)]
pub(crate) struct Snapshots<'a> {
    /// The present one first.
    files: &'a [(String, File)],
    snapshot: Snapshot,
    buffer: BytesMut,
    position: u64,
    time: u64,
    pub(super) warnings: BTreeSet<String>,
    /// The types whose modules have data outside of keys.
    pub(super) module_data: BTreeSet<String>,
}

impl Input {
    pub(crate) fn open(paths: &[PathBuf]) -> Result<Self> {
        let files = paths.iter().map(|path| open(path)).collect::<Result<Vec<_>>>()?;
        let other = files.iter().find(|(_, file)| {
            let mut header = [0; 9];
            file.read_exact_at(&mut header, 0).ok().and(Snapshot::version(&header)).is_none()
        });
        if let Some((name, _)) = other {
            ensure!(files.len() == 1, "{name} is no RDB file, and only these can be restored together");
        }
        let len = files.iter().map(|(_, file)| Ok(file.metadata()?.len())).sum::<Result<u64>>()?;
        Ok(Self { is_rdb: other.is_none(), files, len })
    }

    pub(crate) fn records(&self) -> Result<Records<'_>> {
        self.files.iter().map(|(_, file)| file).try_for_each(|mut file| file.rewind())?;
        Ok(match &self.files[..] {
            [(name, file)] if !self.is_rdb => Records::Backup(Reader::new(name, file)?),
            files => Records::Rdb(Snapshots { files, ..Snapshots::default() }),
        })
    }
}

impl<'a> Records<'a> {
    /// The name of the file that the last record is from, if that is an RDB file.
    pub(super) fn rdb_file(&self) -> Option<&'a str> {
        match self {
            Self::Backup(_) => None,
            Self::Rdb(snapshots) => snapshots.files.first().map(|(name, _)| name.as_str()),
        }
    }

    /// The next record. It gives [`Record::End`] only if all files are whole.
    pub(crate) fn next(&mut self) -> Result<Record> {
        match self {
            Self::Backup(reader) => reader.next(),
            Self::Rdb(snapshots) => snapshots.next(),
        }
    }

    /// How many bytes are read.
    pub(crate) fn position(&self) -> u64 {
        match self {
            Self::Backup(reader) => reader.position,
            Self::Rdb(snapshots) => snapshots.position,
        }
    }
}

impl Snapshots<'_> {
    fn next(&mut self) -> Result<Record> {
        while let [(name, file), later @ ..] = self.files {
            match self.snapshot.next(&mut self.buffer).with_context(|| format!("cannot read {name}"))? {
                None => ensure!(self.fill(name, file)? > 0, "{name} is truncated or damaged: it ends too early"),
                Some(Item::Key { key, .. }) if internal_keys::locked_by(&key).is_some() => {
                    self.warnings.insert(format!("{name} has unfinished transactions of weft's, which may be half applied"));
                }
                Some(Item::Key { db, key, expiry, dump }) => return Ok(Record::Key(db, Entry { expiry, dump, ..Entry::absent(key) })),
                Some(Item::Library { name, text }) => return Ok(Record::Library(name, text)),
                Some(Item::Aux { name, value }) if name == "ctime" => self.time = file::number(&value).unwrap_or(0).saturating_mul(1000),
                Some(Item::Aux { name: field, value }) if field == "aof-base" && value == "1" => bail!(only_a_base(name)),
                Some(Item::Aux { .. }) => {}
                Some(Item::ModuleAux(kind)) => _ = self.module_data.insert(kind),
                Some(Item::End) => {
                    self.fill(name, file)?;
                    // `redis-cli --rdb -` cannot take the mark of the transfer's end back.
                    let is_mark = self.buffer.len() == 40 && self.buffer.iter().all(u8::is_ascii_hexdigit);
                    ensure!(self.buffer.is_empty() || is_mark, "{name} goes on behind its snapshot: it is damaged, or an append-only file");
                    (self.files, self.snapshot, self.buffer) = (later, Snapshot::default(), BytesMut::new());
                }
            }
        }
        Ok(Record::End(self.time))
    }

    fn fill(&mut self, name: &str, file: &File) -> Result<u64> {
        let read = io::copy(&mut file.take(READ_BYTES), &mut (&mut self.buffer).writer()).with_context(|| format!("cannot read {name}"))?;
        self.position += read;
        Ok(read)
    }
}

/// What to call `path` in a sentence.
pub(super) fn name(path: &Path) -> String {
    if file::is_standard(path) { "the standard input".into() } else { path.display().to_string() }
}

fn open(path: &Path) -> Result<(String, File)> {
    if file::is_standard(path) {
        ensure!(!io::stdin().is_terminal(), "the standard input is a terminal; pipe the backup into it");
        return spool(name(path), io::stdin().lock());
    }
    let path = file::locate(path)?;
    // A replica may keep its primary's snapshot as its base, which then has no `aof-base 1`.
    ensure!(!name(&path).ends_with(".base.rdb"), only_a_base(&name(&path)));
    let file = File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
    if !file.metadata()?.is_file() {
        return spool(name(&path), file);
    }
    read_start(&name(&path), &file)?;
    Ok((name(&path), file))
}

/// The first bytes of `input`. Fails if they are those of a packed file, and names the program that unpacks it.
fn read_start(name: &str, input: impl Read) -> Result<Vec<u8>> {
    let mut start = Vec::new();
    input.take(16).read_to_end(&mut start).with_context(|| format!("cannot read {name}"))?;
    let program = match start.as_slice() {
        [0x1f, 0x8b, ..] => "gzip -dc",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "zstd -dc",
        [0xfd, b'7', b'z', b'X', b'Z', ..] => "xz -dc",
        [0x04, 0x22, 0x4d, 0x18, ..] => "lz4 -dc",
        [b'B', b'Z', b'h', ..] => "bzip2 -dc",
        [b'P', b'K', 3, 4, ..] => "unzip -p",
        _ => return Ok(start),
    };
    bail!("{name} is compressed; unpack it with `{program}`, into a file or into a pipe that weft reads as `-`")
}

fn only_a_base(name: &str) -> String {
    format!(
        "{name} is the base of an append-only file, and lacks all writes since its last rewrite; \
        start a server on that folder with `appendonly yes`, and restore what SAVE writes there"
    )
}

/// Nothing is restored before all is checked, and a pipe can be read only once. So it goes to a file without a name.
fn spool(name: String, mut pipe: impl Read) -> Result<(String, File)> {
    let start = read_start(&name, &mut pipe)?;
    ensure!(start.starts_with(file::MAGIC) || Snapshot::version(&start).is_some(), "{name} has no backup and no RDB file");
    let copied = tempfile::tempfile().and_then(|mut file| io::copy(&mut start.as_slice().chain(pipe), &mut file).map(|_| file));
    let file = copied.with_context(|| format!("cannot keep {name} in {}; set TMPDIR", std::env::temp_dir().display()))?;
    Ok((name, file))
}

const READ_BYTES: u64 = 256 * 1024;
