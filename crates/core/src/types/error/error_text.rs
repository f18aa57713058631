//! The text of a Redis error reply, with the kind of error beside it.
//!
//! Clients and scripts write error texts too, so nothing is decided by a text. The code that refuses a request sets the
//! kind. The kind is not encoded: `redis::call::call_errors` restores it for the reply of a call.

use std::fmt;
use std::ops::Deref;

use crate::types::LimitSetting;

/// What the node may conclude from an error reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// Nothing. Every error that a script returns is of this kind.
    Other,
    /// The request exceeds this setting.
    Limit(LimitSetting),
    /// The shard is full, and may not evict.
    OutOfMemory,
    /// The node has found a fault of its own.
    Internal,
    /// A retry may succeed.
    Retryable,
}

/// An error code and its message. Two are equal if a client cannot tell them apart.
#[derive(Clone)]
pub struct ErrorText {
    text: String,
    kind: ErrorKind,
    invites_retry: bool,
}

impl ErrorText {
    pub fn new(text: impl Into<String>, kind: ErrorKind) -> Self {
        ErrorText { text: text.into(), kind, invites_retry: false }
    }

    /// An error of the node itself, with one of Redis's error codes.
    pub fn with_code(code: &'static str, message: &str, kind: ErrorKind) -> Self {
        let invites_retry = matches!(code, "TRYAGAIN" | "CLUSTERDOWN");
        ErrorText { text: format!("{code} {message}"), kind, invites_retry }
    }

    /// Whether client libraries answer this error by sending their commands again. False for any error of a script.
    pub fn invites_retry(&self) -> bool {
        self.invites_retry
    }

    /// Puts the code `ERR` in front, which no library retries.
    pub fn prevent_retry(&mut self) {
        self.text.insert_str(0, "ERR ");
        self.invites_retry = false;
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The setting that the request exceeded, if that is why it was refused.
    pub fn exceeded_limit(&self) -> Option<LimitSetting> {
        match self.kind {
            ErrorKind::Limit(setting) => Some(setting),
            ErrorKind::Other
            | ErrorKind::OutOfMemory
            | ErrorKind::Internal
            | ErrorKind::Retryable => None,
        }
    }
}

impl PartialEq for ErrorText {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Deref for ErrorText {
    type Target = String;

    fn deref(&self) -> &String {
        &self.text
    }
}

impl From<ErrorText> for String {
    fn from(error: ErrorText) -> Self {
        error.text
    }
}

impl fmt::Display for ErrorText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.text, f)
    }
}

impl fmt::Debug for ErrorText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}
