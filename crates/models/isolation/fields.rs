//! Reads the packed arguments of a script, as the script would.

/// The fields in `packed` as texts. A flag is 0 or 1, a list is its elements, and a table its names and values.
pub(super) fn unpack(mut packed: &[u8]) -> Vec<bytes::Bytes> {
    let mut take = |len: usize| packed.split_off(..len).unwrap_or_default();
    let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte));
    let mut fields = Vec::new();
    while let &[first] = take(1) {
        match first {
            0x80..0x90 => {}
            0xdd => _ = take(4),
            0xa0..0xc0 | 0xdb => {
                let len = if first == 0xdb { number(take(4)) } else { usize::from(first - 0xa0) };
                fields.push(take(len).to_vec().into());
            }
            0xcd => fields.push(number(take(2)).to_string().into()),
            0xcf => fields.push(number(take(8)).to_string().into()),
            0xc2 | 0xc3 => fields.push((first & 1).to_string().into()),
            _ => fields.push(first.to_string().into()),
        }
    }
    fields
}
