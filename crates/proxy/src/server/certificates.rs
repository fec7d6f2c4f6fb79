//! Notices when certificates change, and when they expire.
//!
//! If changed files cannot be used, weft keeps the former ones. The log warns daily in a certificate's last 14 days, or the last quarter of
//! a short lifetime. weft keeps serving with an expired certificate.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use weft_settings::config::Config;
use weft_settings::tls::{Change, Settings, Tls};

/// Looks at the files for as long as the process runs, if there are any.
pub(super) async fn follow(config: &'static Config) {
    let mut reminded = HashMap::new();
    loop {
        // A reload may bring the first.
        while config.listen.tls.is_none() && config.upstream.all_tls().is_empty() {
            tokio::time::sleep(10 * LOOK).await;
        }
        // A folder of another machine may take its time.
        let looked = tokio::task::spawn_blocking(move || {
            look(config.listen.tls.as_ref(), "", reminded.entry(String::new()).or_default());
            for (section, tls) in config.upstream.all_tls() {
                look(Some(&tls), &section, reminded.entry(section.clone()).or_default());
            }
            reminded
        });
        reminded = looked.await.unwrap_or_default();
        tokio::time::sleep(LOOK).await;
    }
}

/// Looks at the files of the settings that begin with `section`. `reminded` is when the log last said that the certificate expires.
fn look<S: Settings>(tls: Option<&Tls<S>>, section: &str, reminded: &mut Option<Instant>) {
    let Some(tls) = tls else { return };
    match tls.look() {
        Some(Change::Renewed) => {
            *reminded = None;
            let until = tls.validity().map(|validity| validity.last_day());
            tracing::info!(settings = format!("{section}tls_*"), until, "the TLS files have changed; new connections use them");
        }
        Some(Change::Broken(flaw)) => {
            let setting = format!("{section}{}", flaw.part.key());
            tracing::error!(setting, error = %flaw, "the TLS files have changed and cannot be used; the former ones still count");
        }
        None => {}
    }
    let now = SystemTime::now();
    if let Some(validity) = tls.validity().filter(|validity| validity.ends_soon(now) || validity.check(now).is_err())
        && reminded.is_none_or(|last| last.elapsed() >= REMINDER)
    {
        *reminded = Some(Instant::now());
        let setting = format!("{section}tls_cert_file");
        match validity.check(now) {
            Ok(()) => tracing::warn!(setting, until = validity.last_day(), "the TLS certificate expires soon"),
            Err(flaw) => tracing::error!(setting, error = %flaw, "others may refuse the TLS certificate"),
        }
    }
}

/// How often the files are looked at. A change counts at the second look.
const LOOK: Duration = Duration::from_secs(1);

const REMINDER: Duration = Duration::from_secs(24 * 60 * 60);
