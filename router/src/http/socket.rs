//! Creates the API socket, and handles one that already exists.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use tokio::net::UnixListener;

/// Why the API socket cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another process listens there.
    #[error(
        "another process listens on the API socket {}: stop it, or choose another path with \
        --socket",
        .0.display()
    )]
    Live(PathBuf),
    /// The path exists and is not a socket.
    #[error(
        "{} exists and is not a socket: remove it, or choose another path with --socket",
        .0.display()
    )]
    NotSocket(PathBuf),
    /// The directory or the socket cannot be created.
    #[error("cannot create the API socket {}: {error}: choose another path with --socket", path.display())]
    Io {
        /// The socket's path.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

/// Listens on the API socket, for its owner and group. Replaces a socket that a crashed router
/// left, but not one in use. The caller holds the socket's lock.
///
/// # Errors
/// Another process listens there, or the socket cannot be created.
pub fn bind(path: &Path) -> Result<UnixListener, SocketError> {
    let io = |error| SocketError::Io {
        path: path.to_owned(),
        error,
    };
    if let Some(dir) = path.parent() {
        make_dir(dir).map_err(io)?;
    }
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(SocketError::NotSocket(path.to_owned()));
        }
        Ok(_) => match UnixStream::connect(path) {
            Ok(_) => return Err(SocketError::Live(path.to_owned())),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                fs::remove_file(path).map_err(io)?;
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io(error)),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io(error)),
    }
    let listener = UnixListener::bind(path).map_err(io)?;
    fs::set_permissions(path, Permissions::from_mode(0o660)).map_err(io)?;
    Ok(listener)
}

/// Creates a directory that all users can enter. An existing one is not changed.
pub fn make_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(dir)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/weft.sock");
        let first = bind(&path).unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o660
        );
        assert_matches!(bind(&path), Err(SocketError::Live(_)));
        drop(first);
        lab::probe::eventually("the socket is replaced", || bind(&path).is_ok());

        let file = dir.path().join("file");
        fs::write(&file, "mine").unwrap();
        assert_matches!(bind(&file), Err(SocketError::NotSocket(_)));
        assert_eq!(fs::read(&file).unwrap(), b"mine");
    }
}
