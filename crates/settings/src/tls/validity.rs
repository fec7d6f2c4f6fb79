//! From when until when a certificate is valid. `rustls` checks that of others, and does not tell that of weft's own.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::certificate::Certificate;
use super::files::{Flaw, Part};
use crate::calendar::date;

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

const RENEWAL: Duration = Duration::from_hours(14 * 24);

fn of_one(certificate: &[u8]) -> Option<Validity> {
    let certificate = Certificate::read(certificate)?;
    Some(Validity { start: time(certificate.not_before)?, end: time(certificate.not_after)? })
}

/// A time before 1970 counts as its beginning.
fn time(unix_seconds: i64) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_secs(unix_seconds.try_into().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    const DAY: u64 = 24 * 60 * 60;

    #[test]
    fn any_dates_and_a_long_serial_number_are_read() {
        let mut params = CertificateParams::new(vec!["weft".to_owned()]).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(1960, 1, 1), date_time_ymd(9999, 12, 31));
        params.serial_number = Some(vec![0x7F; 32].into());
        let validity = of_one(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap();
        assert_eq!((validity.start, &*validity.last_day()), (UNIX_EPOCH, "9999-12-31"));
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
