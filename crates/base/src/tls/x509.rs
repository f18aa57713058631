//! The fields of a certificate that a node reads itself. rustls verifies certificates.

use x509_parser::prelude::{ASN1Time, GeneralName, parse_x509_certificate};

use super::NODE_NAME;

/// The warning of expiry begins at most this long before it.
const WARNING_SECONDS_MAX: i64 = 30 * 24 * 3600;

#[derive(Clone, Debug)]
pub struct CertificateInfo {
    pub subject: String,
    pub issuer: String,
    /// `None` unless the subject has exactly one.
    pub common_name: Option<String>,
    /// It names [`NODE_NAME`]; a wildcard does not count.
    pub is_node: bool,
    /// Unix time, seconds.
    pub not_before_s: i64,
    pub not_after_s: i64,
}

impl CertificateInfo {
    pub fn parse(der: &[u8]) -> Result<Self, String> {
        let (_, certificate) = parse_x509_certificate(der)
            .map_err(|error| format!("a certificate is damaged: {error}"))?;
        let common_name = match certificate.subject().iter_common_name().collect::<Vec<_>>()[..] {
            [name] => name.as_str().ok().map(str::to_owned),
            _ => None,
        };
        let marks_node = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(name) if name.eq_ignore_ascii_case(NODE_NAME));
        let names = certificate.subject_alternative_name().ok().flatten();
        Ok(CertificateInfo {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            common_name,
            is_node: names.is_some_and(|names| names.value.general_names.iter().any(marks_node)),
            not_before_s: certificate.validity().not_before.timestamp(),
            not_after_s: certificate.validity().not_after.timestamp(),
        })
    }

    /// Fails if the certificate is not valid at `now_s`.
    pub(super) fn check_time(&self, now_s: i64) -> Result<(), String> {
        let problem = if now_s > self.not_after_s {
            format!("expired on {}", date(self.not_after_s))
        } else if now_s < self.not_before_s {
            format!("is not valid before {}: check the clock", date(self.not_before_s))
        } else {
            return Ok(());
        };
        Err(format!("the certificate {:?} {problem}", self.subject))
    }

    pub fn lifetime_s(&self) -> i64 {
        self.not_after_s - self.not_before_s
    }

    /// A warning in the last fifth of the lifetime, by which automatic renewals are overdue.
    pub fn expiry_warning(&self, now_s: i64) -> Option<String> {
        let warning_s = (self.lifetime_s() / 5).min(WARNING_SECONDS_MAX);
        self.check_time(now_s).err().or_else(|| {
            (self.not_after_s - now_s <= warning_s).then(|| {
                format!("the certificate {:?} expires on {}", self.subject, date(self.not_after_s))
            })
        })
    }
}

fn date(unix_s: i64) -> String {
    ASN1Time::from_timestamp(unix_s).map_or_else(|_| unix_s.to_string(), |time| time.to_string())
}
