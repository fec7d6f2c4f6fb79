//! The bytes of an RDB snapshot: the cuts of the network change nothing, and no value in it makes the reader of DUMPs panic.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use weft_redis::dump::{self, Content, Item, Snapshot};

fuzz_target!(|input: (u8, u8, &[u8])| {
    let (header, piece, body) = input;
    let bytes = [["", "REDIS0003", "REDIS0014", "VALKEY080"][usize::from(header % 4)].as_bytes(), body].concat();
    let whole = read(&bytes, bytes.len().max(1));
    assert_eq!(whole, read(&bytes, usize::from(piece).max(1)), "in pieces");
    for item in whole {
        let Item::Key { key, dump, .. } = item else { continue };
        let _ = (dump::memory(&dump), dump::has_groups(&dump), dump::with_field_times(&dump, |time| time));
        let _ = Content::read(&dump).and_then(|content| content.commands(&key));
    }
});

/// The items before the end or the first error.
fn read(bytes: &[u8], piece: usize) -> Vec<Item> {
    let (mut snapshot, mut input, mut items) = (Snapshot::default(), BytesMut::new(), Vec::new());
    for piece in bytes.chunks(piece) {
        input.extend_from_slice(piece);
        while let Some(item) = snapshot.next(&mut input).transpose() {
            match item {
                Ok(Item::End) | Err(_) => return items,
                Ok(item) => items.push(item),
            }
        }
    }
    items
}
