//! One result of `raftcache doctor`.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Ok,
    /// The node works, but may be slow or fail later.
    Warning,
    /// The node cannot start or serve.
    Error,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Finding {
    pub severity: Severity,
    pub check: String,
    pub message: String,
    /// What to do. Invariant: `None` exactly if the severity is `Ok`.
    pub action: Option<String>,
}

impl Finding {
    pub fn ok(check: &str, message: impl Into<String>) -> Self {
        let (check, message) = (check.to_owned(), message.into());
        Finding { severity: Severity::Ok, check, message, action: None }
    }

    pub fn warning(check: &str, message: impl Into<String>, action: &str) -> Self {
        Finding::ok(check, message).warn_if(true, action)
    }

    pub fn error(check: &str, message: impl Into<String>, action: &str) -> Self {
        Finding::ok(check, message).fail_if(true, action)
    }

    pub fn warn_if(self, applies: bool, action: &str) -> Self {
        self.raise_if(applies, Severity::Warning, action)
    }

    pub fn fail_if(self, applies: bool, action: &str) -> Self {
        self.raise_if(applies, Severity::Error, action)
    }

    fn raise_if(self, applies: bool, severity: Severity, action: &str) -> Self {
        if applies { Finding { severity, action: Some(action.to_owned()), ..self } } else { self }
    }
}
