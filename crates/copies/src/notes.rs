//! What a script leaves for weft to read after it has run: keys and views that it needed and did not have, and messages to be published
//! or shown.
//!
//! The notes are a list under an internal key, written by the sandbox. They are read and deleted directly after the script, in the same
//! MULTI.

use std::sync::LazyLock;

use bytes::Bytes;
use memchr::memchr;
use weft_redis::resp::{Request, Value, parse_integer, parse_number};
use weft_scripts::sandbox::Setting;
use weft_txn::ExecError;
use weft_txn::protocol::lua_text::digest;

use crate::copy::image::{Content, Image};
use crate::profile::Need;
use crate::room;
use crate::sent::Recipient;

/// The notes of one script.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// What its commands needed of their keys and did not have, in order.
    pub(crate) lacks: Vec<Lack>,
    /// It has read so many keys that it lacked that the sandbox has ended it. Then `lacks` has only the first ones.
    pub(crate) was_cut: bool,
    /// A note has made a full server accept writes that it would have refused.
    pub(crate) overdrew: bool,
    /// What it has drawn anew, for the next run to repeat.
    pub(crate) draws: Vec<u8>,
    /// It has ended at a scan for which it lacks pages: the key, and what `cursors.lua` asks of its shard.
    pub(crate) scan: Option<[Bytes; 2]>,
    /// Its writes and its calls on partial copies, in order: the name of each, and what `calls.lua` notes of it.
    pub(crate) calls: Vec<[Bytes; 2]>,
    /// It has used up the steps or the memory that this run allows.
    pub(crate) was_stopped: bool,
    /// What it has needed at positions of KEYS: at all of them if weft has asked for that, and otherwise where it had less.
    pub(crate) used: Vec<(usize, Need)>,
    /// It is in a group, and has not run because the earlier calls have used up the budget.
    pub(crate) was_skipped: bool,
    /// The script's questions about all keys, as the sandbox names them.
    pub views: Vec<Bytes>,
    /// What others are to hear of, in order.
    pub messages: Vec<Message>,
}

/// A note that others are to hear of. A script may leave very many, so each is only a slice of the shard's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message(Bytes);

impl Message {
    /// Its words. For a published message: PUBLISH or SPUBLISH, the channel and the text. For a call while a client monitors: [`CALL`],
    /// the database and the request. For what the script's caller may not do: [`DENIED`], the reason and the name.
    pub fn words(&self) -> [Bytes; 3] {
        let mut words = Words { rest: &self.0 };
        std::array::from_fn(|_| self.0.slice_ref(words.next().unwrap_or_default()))
    }

    /// Whether it is a message on a shard channel.
    pub fn is_spublish(&self) -> bool {
        self.words()[0].eq_ignore_ascii_case(b"spublish")
    }
}

/// A command needed more of a key than its run had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lack {
    pub(crate) key: Bytes,
    pub(crate) need: Need,
    pub(crate) guess: Guess,
}

/// What the run took such a key for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Guess {
    /// For absent. It has left this value there.
    Absent(Option<Image>),
    /// For something that no fetch can confirm: a stand-in, or absent after the run has seen its expiry.
    MadeUp,
    /// An earlier note of the run tells.
    Earlier,
}

impl Lack {
    /// Reads the last word of the note about `key`: the need and the guess, and perhaps an expiry time and a DUMP.
    fn read(key: Bytes, text: &Bytes) -> Option<Self> {
        let [need, guess, left @ ..] = &text[..] else { return None };
        let image = || {
            let (expires, payload) = left.split_at(memchr(b' ', left)?);
            Some(Image::new(Content::Dump(text.slice_ref(&payload[1..])), parse_number(expires)?))
        };
        let guess = match guess {
            b'a' if left.is_empty() => Guess::Absent(None),
            b'a' => Guess::Absent(image()?),
            b'e' => Guess::Earlier,
            _ => Guess::MadeUp,
        };
        Some(Self { key, need: Need::of(*need), guess })
    }
}

impl Notes {
    /// Reads and deletes the notes of a script that ran with `setting` where its keys are.
    pub fn request(setting: &Setting) -> Request {
        Request::new(&[&b"LPOP"[..], &setting.notes(), b"2147483647"])
    }

    /// Reads and deletes the notes of a run on copies whose names begin with `copies`, and the copies that the script has added.
    pub(crate) fn request_on(copies: &[u8], compute_shard: Recipient<'_>) -> Request {
        static DIGEST: LazyLock<String> = LazyLock::new(|| digest(TEXT.as_bytes()));
        let [verb, script] = compute_shard.head(&TEXT.into(), &DIGEST);
        Request::new(&[&verb[..], &script, b"1", copies.strip_suffix(b":").unwrap_or(copies)])
    }

    /// The memory for `reply`, and for [reading](Self::read) and following its notes.
    pub(crate) fn memory(reply: &[u8]) -> usize {
        let mut words = Words::of_array(reply);
        let mut notes = 0;
        while let (Some(kind), Some(name), Some(_)) = (words.next(), words.next(), words.next()) {
            notes += match kind {
                b"need" => room::KEY_NOTE_BYTES + room::of_name(name),
                b"on" => room::KEY_NOTE_BYTES,
                _ => room::NOTE_BYTES,
            };
        }
        if notes == 0 { 0 } else { notes + reply.len() }
    }

    /// Reads the reply to [`request`](Self::request).
    pub fn read(reply: &Bytes) -> Result<Self, ExecError> {
        let is_list = reply.starts_with(b"*") && Words::of_array(reply).count() == room::length(reply);
        if !is_list && !matches!(Value::parse(reply), Ok(Value::Null)) {
            return Err(ExecError::Refused(reply.clone()));
        }
        let mut words = Words::of_array(reply);
        let mut notes = Self::default();
        while let Some(note) = words.next_note() {
            let note = Message(reply.slice_ref(note));
            let [kind, name, text] = note.words();
            match &kind[..] {
                b"need" => notes.lacks.push(Lack::read(name, &text).ok_or(ExecError::Unreachable)?),
                b"cut" => {
                    notes.lacks.truncate(number(&name)?);
                    notes.was_cut = true;
                }
                b"full" => notes.overdrew = true,
                b"draws" => notes.draws.extend_from_slice(&name),
                b"scan" => notes.scan = Some([name, text]),
                b"on" => notes.calls.push([name, text]),
                b"skip" => notes.was_skipped = true,
                b"stop" => notes.was_stopped = true,
                b"used" => notes.used.push((number(&name)?, Need::of(*text.first().ok_or(ExecError::Unreachable)?))),
                b"view" => {
                    // The last word names a view that this one replaces.
                    notes.views.retain(|view| *view != text);
                    notes.views.push(name);
                }
                _ => notes.messages.push(note),
            }
        }
        Ok(notes)
    }

    /// Whether the script has to run again: it has taken something for absent that may exist.
    pub fn lacks_any(&self) -> bool {
        !self.lacks.is_empty() || !self.views.is_empty()
    }
}

/// The bulk strings at the start of `rest`. A parsed [`Value`] would take several times the memory of these short words.
struct Words<'a> {
    rest: &'a [u8],
}

impl<'a> Words<'a> {
    fn of_array(reply: &'a [u8]) -> Self {
        Self { rest: memchr(b'\n', reply).map_or(&[][..], |end| &reply[end + 1..]) }
    }

    /// The frames of the next three words.
    fn next_note(&mut self) -> Option<&'a [u8]> {
        let start = self.rest;
        self.nth(2)?;
        Some(&start[..start.len() - self.rest.len()])
    }
}

impl<'a> Iterator for Words<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let frame = self.rest.strip_prefix(b"$")?;
        let digits = memchr(b'\r', frame)?;
        let length = usize::try_from(parse_integer(&frame[..digits])?).ok()?;
        let (word, after) = frame.get(digits + 2..)?.split_at_checked(length)?;
        self.rest = after.get(2..)?;
        Some(word)
    }
}

fn number(word: &[u8]) -> Result<usize, ExecError> {
    parse_number(word).ok_or(ExecError::Unreachable)
}

/// The name of a note with cut words. It also stands for later calls that are alike.
pub(crate) const CUT: &str = "-";

/// The first part of a note about a call.
pub const CALL: &[u8] = b"call";

/// The first part of a note about a call that the caller's rights do not allow. The reason and the name of the command, key or channel follow.
pub const DENIED: &[u8] = b"acl";

const TEXT: &str = include_str!("notes.lua");
