//! Decompresses LZF, which servers apply to strings and listpacks of more than 20 bytes.

/// The original of `input`; `None` unless it has exactly `length` bytes.
pub(super) fn decompress(mut input: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(length.min(input.len().saturating_mul(USUAL_RATIO_MAX)));
    while let Some(control) = next(&mut input) {
        if control < 32 {
            output.extend_from_slice(input.split_off(..=control)?);
        } else {
            let count = 2 + if control >> 5 == 7 { 7 + next(&mut input)? } else { control >> 5 };
            let distance = 1 + ((control & 31) << 8 | next(&mut input)?);
            let (from, end) = (output.len().checked_sub(distance)?, output.len() + count);
            // A reference may overlap the bytes that it produces.
            while output.len() < end {
                output.extend_from_within(from..output.len().min(from + end - output.len()));
            }
        }
        if output.len() > length {
            return None;
        }
    }
    (output.len() == length).then_some(output)
}

fn next(input: &mut &[u8]) -> Option<usize> {
    input.split_off_first().map(|&byte| byte.into())
}

/// Most strings need only one allocation with this, and a false length reserves little.
const USUAL_RATIO_MAX: usize = 4;
