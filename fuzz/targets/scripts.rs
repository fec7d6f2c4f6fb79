//! Clients' scripts: any bytes are analysed in bounded time and stack, and their tokens make up the text.

#![no_main]

use libfuzzer_sys::fuzz_target;
use weft_redis::command::script::{Analysis, Mentions, tokens};

fuzz_target!(|text: &[u8]| {
    assert!(tokens(text).flat_map(|token| token.text).eq(text));
    drop(Mentions::of(text));
    let analysis = Analysis::of(text);
    drop(analysis.names(&[b"key"], &[b"argument"]));
    drop(analysis.only_call(&[b"key"], &[b"argument"]));
});
