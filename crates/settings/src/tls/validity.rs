//! From when until when a certificate is valid. `rustls` checks that of others, and does not tell that of weft's own.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::certificate::{Certificate, element};
use super::files::{Flaw, Part};
use crate::calendar::{DAY, date, days_to};

/// The time in which a certificate, and those that vouch for it in the same file, are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// When it begins.
    pub start: SystemTime,
    /// When it ends.
    pub end: SystemTime,
}

impl Validity {
    /// The time in which all of `certificates` (DER) are valid. `None` if one of them does not say it.
    pub(super) fn of<'a>(certificates: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let all = certificates.into_iter().map(of_one).collect::<Option<Vec<_>>>()?;
        Some(Self { start: all.iter().map(|one| one.start).max()?, end: all.iter().map(|one| one.end).min()? })
    }

    /// Whether the certificate is valid at `now`.
    ///
    /// # Errors
    /// It is not, for a reason that the error says.
    pub fn check(&self, now: SystemTime) -> Result<(), Flaw> {
        if now > self.end {
            return Err(Flaw::new(Part::Certificate, format!("the certificate has expired on {}", self.last_day()), "renew it"));
        }
        if now < self.start {
            let problem = format!("the certificate is not valid before {}", date(self.start).unwrap_or_default());
            return Err(Flaw::new(Part::Certificate, problem, "wait until then, or set this machine's clock"));
        }
        Ok(())
    }

    /// The day on which it ends, as 2027-01-31.
    pub fn last_day(&self) -> String {
        date(self.end).unwrap_or_default()
    }

    /// Whether the certificate should have been renewed by now: two weeks before its end, or when a quarter of its time is left if that is
    /// less.
    pub fn ends_soon(&self, now: SystemTime) -> bool {
        let time = self.end.duration_since(self.start).unwrap_or_default();
        self.end.duration_since(now).unwrap_or_default() < RENEWAL.min(time / 4)
    }
}

const RENEWAL: Duration = Duration::from_secs(14 * DAY);

fn of_one(certificate: &[u8]) -> Option<Validity> {
    let (tag, start, rest) = element(Certificate::read(certificate)?.validity)?;
    let start = time(tag, start)?;
    let (tag, end, _) = element(rest)?;
    Some(Validity { start, end: time(tag, end)? })
}

const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// `YYMMDDHHMMSSZ` for the years 1950 to 2049, `YYYYMMDDHHMMSSZ` for others.
fn time(tag: u8, text: &[u8]) -> Option<SystemTime> {
    let digits = str::from_utf8(text).ok()?.strip_suffix('Z').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
    let (year, rest) = match (tag, digits.len()) {
        (UTC_TIME, 12) => {
            let year: u64 = digits[..2].parse().ok()?;
            (if year < 50 { 2000 + year } else { 1900 + year }, &digits[2..])
        }
        (GENERALIZED_TIME, 14) => (digits[..4].parse().ok()?, &digits[4..]),
        _ => return None,
    };
    let pair = |at: usize| rest[at..at + 2].parse::<u64>().ok();
    let (month, day) = (pair(0)?, pair(2)?);
    if year < 1970 {
        return Some(UNIX_EPOCH);
    }
    let seconds = days_to(year, month)? + day.checked_sub(1)?;
    UNIX_EPOCH.checked_add(Duration::from_secs(seconds * DAY + pair(4)? * 3600 + pair(6)? * 60 + pair(8)?))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn times_are_those_of_the_calendar() {
        for (tag, text, seconds, day) in [
            (UTC_TIME, "700101000000Z", 0, "1970-01-01"),
            (UTC_TIME, "000229235959Z", 951_868_799, "2000-02-29"),
            (UTC_TIME, "491231235959Z", 2_524_607_999, "2049-12-31"),
            (GENERALIZED_TIME, "21000301000000Z", 4_107_542_400, "2100-03-01"),
            (GENERALIZED_TIME, "99991231235959Z", 253_402_300_799, "9999-12-31"),
        ] {
            let time = time(tag, text.as_bytes()).unwrap();
            assert_eq!((time, &*date(time).unwrap()), (UNIX_EPOCH + Duration::from_secs(seconds), day));
        }
        for (tag, text) in [(UTC_TIME, "700101000000"), (UTC_TIME, "701301000000Z"), (GENERALIZED_TIME, "2100Z"), (4, "700101000000Z")] {
            assert_eq!(time(tag, text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn a_certificate_says_when_it_is_valid() {
        let mut params = CertificateParams::new(vec!["weft".to_owned()]).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(2027, 1, 31), date_time_ymd(2060, 2, 1));
        let der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
        let validity = Validity::of([&der[..]]).unwrap();
        assert_eq!([validity.start, validity.end].map(|time| date(time).unwrap()), ["2027-01-31", "2060-02-01"]);
        let (before, after) = (validity.check(UNIX_EPOCH).unwrap_err(), validity.check(validity.end + Duration::from_secs(1)).unwrap_err());
        assert!(before.problem.contains("not valid before 2027-01-31") && after.problem.contains("expired on 2060-02-01"));
        assert!(validity.ends_soon(validity.end - RENEWAL / 2) && !validity.ends_soon(validity.end - RENEWAL * 2));
        for len in 0..der.len() {
            // The bytes may end anywhere.
            assert!(of_one(&der[..len]).is_none());
        }
    }

    #[test]
    fn a_short_time_is_renewed_in_its_last_quarter() {
        let validity = Validity { start: UNIX_EPOCH, end: UNIX_EPOCH + Duration::from_secs(8 * DAY) };
        assert_eq!([5, 7].map(|day| validity.ends_soon(UNIX_EPOCH + Duration::from_secs(day * DAY))), [false, true]);
    }
}
