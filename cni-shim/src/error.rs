//! Errors of the plugin (CNI 1.1.0 §5, "Error").

use std::error::Error;
use std::fmt;

use control::{ClientError, ErrorCode};

/// The code of an error. The specification defines 1 to 99, and weft the codes from 100 on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Code {
    IncompatibleVersion = 1,
    UnsupportedField = 2,
    UnknownContainer = 3,
    InvalidEnvironment = 4,
    Io = 5,
    Decode = 6,
    InvalidConfig = 7,
    TryAgainLater = 11,
    /// `STATUS`: pods cannot be added.
    Unavailable = 50,
    /// `STATUS`: pods cannot be added, and existing ones may be isolated.
    LimitedConnectivity = 51,
    /// A kernel operation failed.
    Kernel = 100,
    /// `CHECK`: the interface differs from the result of `ADD`.
    NotAsAdded = 101,
    /// The router returned an error, and repeating the request does not help.
    Router = 102,
    /// The other IPAM plugin failed.
    Delegate = 103,
}

impl Code {
    /// The specification's code with this number, for `ADD`, `DEL`, `CHECK`, `GC` or `STATUS`.
    pub(crate) fn of_specification(number: u64) -> Option<Self> {
        [
            Self::IncompatibleVersion,
            Self::UnsupportedField,
            Self::UnknownContainer,
            Self::InvalidEnvironment,
            Self::Io,
            Self::Decode,
            Self::InvalidConfig,
            Self::TryAgainLater,
            Self::Unavailable,
            Self::LimitedConnectivity,
        ]
        .into_iter()
        .find(|code| *code as u64 == number)
    }
}

/// An error, which replaces the result on standard output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CniError {
    pub(crate) code: Code,
    /// What is wrong, with the name of the object.
    pub(crate) msg: String,
    /// Values and the remedy; may be empty.
    pub(crate) details: String,
}

impl CniError {
    pub(crate) fn new(code: Code, msg: impl Into<String>, details: impl Into<String>) -> Self {
        Self {
            code,
            msg: msg.into(),
            details: details.into(),
        }
    }

    /// A netlink or namespace operation failed.
    pub(crate) fn kernel(what: impl Into<String>, error: &dyn Error) -> Self {
        let mut details = error.to_string();
        let mut cause = error.source();
        while let Some(error) = cause {
            details = format!("{details}: {error}");
            cause = error.source();
        }
        Self::new(Code::Kernel, what, details)
    }

    /// Prefixes the key at the start of the message with the name of its object.
    pub(crate) fn in_object(mut self, object: &str) -> Self {
        self.msg = format!("{object}.{}", self.msg);
        self
    }

    /// Appends errors of the cleanup.
    pub(crate) fn with_cleanup_errors(mut self, more: &[String]) -> Self {
        for text in more {
            if !self.details.is_empty() {
                self.details.push_str("; ");
            }
            self.details.push_str(text);
        }
        self
    }
}

impl From<ClientError> for CniError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Api(error) => {
                let code = match error.code {
                    // Pods that are removed free addresses.
                    ErrorCode::NotReady | ErrorCode::Deadline | ErrorCode::NoSpace => {
                        Code::TryAgainLater
                    }
                    ErrorCode::BadRequest => Code::InvalidConfig,
                    ErrorCode::Conflict | ErrorCode::Internal | ErrorCode::NotFound => Code::Router,
                };
                let why = error.code;
                Self::new(
                    code,
                    format!("the router returned an error ({why}): {}", error.message),
                    error.remedy,
                )
            }
            ClientError::Connect { .. }
            | ClientError::Closed { .. }
            | ClientError::Deadline { .. } => Self::new(
                Code::TryAgainLater,
                "the router is not available",
                error.to_string(),
            ),
            ClientError::Protocol { .. } => Self::new(
                Code::Router,
                "invalid answer of the router",
                error.to_string(),
            ),
        }
    }
}

impl fmt::Display for CniError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.msg)?;
        if self.details.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.details)
        }
    }
}
