//! Damaged payloads. `tests/ops/dumps.rs` checks intact ones against real servers.

use bytes::Bytes;

use super::{Content, DAMAGED, format, has_groups};

#[test]
fn a_truncated_or_extended_value_is_damaged() {
    for (version, body) in CAPTURED.map(|(version, hex)| (version, unhex(hex))) {
        assert!(Content::read(&payload(&body, version)).is_ok(), "{body:x?}");
        assert_eq!(Content::read(&payload(&[&body[..], &[0]].concat(), version)), Err(DAMAGED));
        for length in 0..body.len() {
            assert_eq!(Content::read(&payload(&body[..length], version)), Err(DAMAGED));
        }
    }
}

#[test]
fn mutated_payloads_never_panic() {
    let mut random = fastrand::Rng::with_seed(1);
    for (version, body) in CAPTURED.map(|(version, hex)| (version, unhex(hex))) {
        for _ in 0..5000 {
            let mut body = body.clone();
            for _ in 0..random.u8(1..4) {
                let at = random.usize(..body.len());
                body.splice(at..=at, if random.u8(..8) == 0 { unhex(HUGE) } else { vec![random.u8(..)] });
            }
            let dump = payload(&body, version);
            has_groups(&dump);
            if let Ok(content) = Content::read(&dump) {
                let _ = content.commands(&Bytes::new());
                assert_eq!(content.clone().comparable(0), content.comparable(0));
            }
        }
    }
}

#[test]
fn huge_claimed_lengths_are_damage() {
    for length in [HUGE, "8100000fffffffffff", "80ffffffff"] {
        for start in ["00", "00c3", "00c302", "02", "04", "05", "10", "12", "13", "180000000000000000", "1b000000000000000000"] {
            assert_eq!(Content::read(&payload(&unhex(&format!("{start}{length}0061")), 14)), Err(DAMAGED));
        }
    }
    for intset in ["0b0800000000ffffffff", "0b0808000000ffffffff"] {
        assert_eq!(Content::read(&payload(&unhex(intset), 14)), Err(DAMAGED));
    }
}

#[test]
fn a_type_of_one_family_is_unknown_in_the_other() {
    for (kind, version) in [(22, 12), (24, 80), (25, 80), (26, 80), (27, 80)] {
        let dump = payload(&[kind, 0], version);
        assert_eq!(Content::read(&dump).map_err(|why| why.0), Err("its encoding is unknown"));
        assert!(format(&dump).is_some_and(|format| !format.is_plain() && !format.has_expiring_fields()));
        assert!(has_groups(&dump));
    }
}

fn payload(body: &[u8], version: u8) -> Bytes {
    [body, &[version], &[0; 9]].concat().into()
}

fn unhex(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).filter_map(|at| u8::from_str_radix(&hex[at..at + 2], 16).ok()).collect()
}

const HUGE: &str = "81ffffffffffffffff";

/// Payloads of Redis 8.8 and Valkey 9.1: the version, and what precedes it.
const CAPTURED: [(u8, &str); 9] = [
    (14, "05040161000000000000f07f0162000000000000f83fc3094046017878e03900017878000000000000008001630000000000000000"),
    (14, "0b0c0200000002000000feff0100"),
    (14, "111c1c0000000600816302000181620283312e350481610283696e6604ff"),
    (14, "120102c31b405b135b0000000400816102dffb02f270110104e04678e03c000148ff"),
    (14, "1800409452a303000003000163c3094046017878e039000178780001620178010161c001"),
    (14, "1900409452a30300001e1e00000006008161020101f400409452a3030000098162028178020001ff"),
    (80, "16020161c00100409452a303000001620178ffffffffffffffff"),
    (14, STREAM_WITH_PRODUCER_AND_RELEASE),
    (80, STREAM_WITH_DELETED_PENDING_ENTRY),
];

const STREAM_WITH_PRODUCER_AND_RELEASE: &str = "\
    1b011000000000000000010000000000000001404444000000180002010101010181610200010201000100010101040101010101000101018162020201060100\
    01f4086672bba201000009dfff020101816b028176020601ff0281000001a2bb7266090001010201030101670201020200000000000000010000000000000001\
    00000000000000000100000000000000020000000000000001086672bba201000001010163086672bba2010000086672bba20100000100000000000000020000\
    00000000000101000000000000000100000000000000014064406401017001016981000001a2bb726609000101";

const STREAM_WITH_DELETED_PENDING_ENTRY: &str = "\
    150110000000000000000100000000000000012b2b0000001100010101010101816102000102010001000101010401010101010001010181620202010601ff01\
    020101010201020101670201020200000000000000010000000000000001e26872bba20100000100000000000000020000000000000001e26872bba201000001\
    010163e26872bba2010000e26872bba2010000020000000000000001000000000000000100000000000000020000000000000001";
