//! Pending releases. The CNI plugin stores one when a `DEL` cannot reach the router, and the router
//! carries them out later.
//!
//! Each attachment has a small file in the directory `pending-detach` next to the API socket. It
//! contains a [`DetachRequest`] as JSON and is written atomically.
//!
//! The router reads the directory before it answers its first request, and then periodically,
//! because a `DEL` may also time out on a slow router. It carries out and deletes a release under
//! the same lock as `attach`. Before an `attach`, it carries out a pending release of the same
//! attachment. Otherwise an old release could free the address of a container that was added again.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{fs, process};

use crate::{AttachmentRef, DetachRequest};

/// A pending release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// Its file.
    pub file: PathBuf,
    /// The release.
    pub request: DetachRequest,
}

/// The result of [`list`].
#[derive(Debug, Default)]
pub struct Listing {
    /// The releases, ordered by file name.
    pub pending: Vec<Pending>,
    /// Unreadable files, each with the error.
    pub unreadable: Vec<(PathBuf, io::Error)>,
}

/// The directory of pending releases for the router at `socket`.
pub fn directory(socket: &Path) -> PathBuf {
    socket
        .parent()
        .unwrap_or(Path::new("/"))
        .join("pending-detach")
}

/// Stores a release for the router at `socket`. Storing it again changes nothing.
pub fn note(socket: &Path, request: &DetachRequest) -> io::Result<PathBuf> {
    let directory = directory(socket);
    fs::create_dir_all(&directory)?;
    let file = file_of(socket, request);
    let draft = file.with_extension(format!("draft-{}", process::id()));
    let written = fs::File::create(&draft)
        .and_then(|mut out| {
            out.write_all(&serde_json::to_vec(request)?)?;
            out.sync_all()
        })
        .and_then(|()| fs::rename(&draft, &file))
        .and_then(|()| fs::File::open(&directory)?.sync_all());
    if written.is_err() {
        #[expect(clippy::let_underscore_must_use, reason = "readers ignore drafts")]
        let _ = fs::remove_file(&draft);
    }
    written.map(|()| file)
}

/// The pending release of an attachment.
pub fn find(socket: &Path, request: &DetachRequest) -> io::Result<Option<Pending>> {
    let file = file_of(socket, request);
    match read(&file) {
        Ok(found) if found == *request => Ok(Some(Pending {
            file,
            request: found,
        })),
        // Another attachment with the same digest.
        Ok(_) => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// All pending releases. A missing directory counts as empty.
pub fn list(socket: &Path) -> io::Result<Listing> {
    let entries = match fs::read_dir(directory(socket)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Listing::default());
        }
        entries => entries?,
    };
    let mut files = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| {
        file.extension()
            .is_some_and(|extension| extension == EXTENSION)
    });
    files.sort();
    let mut listing = Listing::default();
    for file in files {
        match read(&file) {
            Ok(request) => listing.pending.push(Pending { file, request }),
            // Carried out in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => listing.unreadable.push((file, error)),
        }
    }
    Ok(listing)
}

/// Deletes a release that was carried out. A missing file is ignored.
pub fn forget(pending: &Pending) -> io::Result<()> {
    match fs::remove_file(&pending.file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

const EXTENSION: &str = "json";

fn file_of(socket: &Path, request: &DetachRequest) -> PathBuf {
    let digest = AttachmentRef::from(request.clone()).digest();
    directory(socket).join(format!("{digest:016x}.{EXTENSION}"))
}

fn read(file: &Path) -> io::Result<DetachRequest> {
    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(container_id: &str) -> DetachRequest {
        AttachmentRef::new(container_id, "eth0").into()
    }

    #[test]
    fn releases_are_stored_found_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("run/weft.sock");
        assert_eq!(list(&socket).unwrap().pending, []);
        assert_eq!(find(&socket, &request("a")).unwrap(), None);

        note(&socket, &request("a")).unwrap();
        note(&socket, &request("a")).unwrap();
        note(&socket, &request("b")).unwrap();
        let Listing {
            pending,
            unreadable,
        } = list(&socket).unwrap();
        assert_eq!((pending.len(), unreadable.len()), (2, 0));
        let found = find(&socket, &request("a")).unwrap().unwrap();
        assert_eq!(found.request, request("a"));

        forget(&found).unwrap();
        forget(&found).unwrap();
        let left: Vec<_> = list(&socket)
            .unwrap()
            .pending
            .into_iter()
            .map(|p| p.request)
            .collect();
        assert_eq!(left, [request("b")]);
    }

    #[test]
    fn drafts_are_ignored_and_broken_files_named() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("weft.sock");
        note(&socket, &request("a")).unwrap();
        fs::write(directory(&socket).join("0000000000000000.draft-1"), "{").unwrap();
        let broken = directory(&socket).join("0000000000000000.json");
        fs::write(&broken, "{").unwrap();
        let Listing {
            pending,
            unreadable,
        } = list(&socket).unwrap();
        assert_eq!(pending.len(), 1);
        assert_eq!(unreadable[0].0, broken);
    }
}
