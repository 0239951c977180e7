//! Errors of the store, in terms that an operator understands.

use std::io;
use std::path::{Path, PathBuf};

use redb::{CommitError, DatabaseError, StorageError, TableError, TransactionError};

/// Why the store could not be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has the file open.
    #[error("{} is in use by another process: stop the other router, or use another --state-dir", path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The content is damaged.
    #[error(
        "{} is damaged ({detail}): check the disk and restart the router, which then continues without \
        this file",
        path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        detail: String,
    },
    /// Another release wrote the file.
    #[error("{} has format {found}, but this release of weft supports {known}: run the release that wrote it, or a newer one", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: String,
        /// The format of this release.
        known: u32,
    },
    /// The disk is full, or the quota is used up.
    #[error("no disk space left for {}: free some space; running containers are not affected", path.display())]
    Full {
        /// The file.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Any other error of the operating system.
    #[error("cannot read or write {}: check the disk, and that the directory exists and is writable", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// redb refuses writes after an earlier error.
    #[error("{} cannot be written after an earlier error ({detail}): restart the router if this persists", path.display())]
    Broken {
        /// The file.
        path: PathBuf,
        /// redb's error.
        detail: String,
    },
}

/// A [`StoreError`] without the path of the file.
#[derive(Debug)]
pub(super) enum Failure {
    InUse,
    Damaged(String),
    Format {
        found: u32,
        known: u32,
    },
    /// The format of redb itself, not that of our tables.
    OldDatabase(u8),
    Io(io::Error),
    Broken(String),
}

impl Failure {
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the signature that map_err needs"
    )]
    pub(super) fn damaged(detail: impl ToString) -> Self {
        Self::Damaged(detail.to_string())
    }

    pub(super) fn at(self, path: &Path) -> StoreError {
        let path = path.to_owned();
        match self {
            Self::InUse => StoreError::InUse { path },
            Self::Damaged(detail) => StoreError::Damaged { path, detail },
            Self::Format { found, known } => StoreError::Format {
                path,
                found: found.to_string(),
                known,
            },
            Self::OldDatabase(found) => StoreError::Format {
                path,
                found: format!("redb {found}"),
                known: super::FORMAT,
            },
            Self::Io(source) => match source.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    StoreError::Full { path, source }
                }
                // Truncated, or with references beyond its end.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => StoreError::Damaged {
                    path,
                    detail: source.to_string(),
                },
                _ => StoreError::Io { path, source },
            },
            Self::Broken(detail) => StoreError::Broken { path, detail },
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io(error) => Self::Io(error),
            StorageError::Corrupted(detail) => Self::Damaged(detail),
            other => Self::Broken(other.to_string()),
        }
    }
}

impl From<DatabaseError> for Failure {
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::DatabaseAlreadyOpen => Self::InUse,
            DatabaseError::Storage(error) => error.into(),
            DatabaseError::UpgradeRequired(found) => Self::OldDatabase(found),
            other => Self::Broken(other.to_string()),
        }
    }
}

impl From<TransactionError> for Failure {
    fn from(error: TransactionError) -> Self {
        match error {
            TransactionError::Storage(error) => error.into(),
            other => Self::Broken(other.to_string()),
        }
    }
}

impl From<CommitError> for Failure {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Storage(error) => error.into(),
            other => Self::Broken(other.to_string()),
        }
    }
}

/// This code never writes a file without these tables or with other types.
impl From<TableError> for Failure {
    fn from(error: TableError) -> Self {
        match error {
            TableError::Storage(error) => error.into(),
            other => Self::Damaged(other.to_string()),
        }
    }
}
