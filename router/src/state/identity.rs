//! The node's identity: a key pair that is generated at the first start and kept in the state
//! directory.
//!
//! The file is versioned text, readable only by its owner. It is written atomically. Reading it
//! checks that the public key belongs to the private one.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ring::digest;
use snow::params::DHChoice;
use snow::resolvers::{CryptoResolver as _, DefaultResolver};
use wire::PeerId;

use crate::shared::clock::unix_ms;
use crate::state::{StateDir, StateFile, durable};

/// Subdirectory with the files of the machine that the directory was copied from.
pub const ASIDE: &str = "copied";

const HEADER: &str = "weft identity 1";
/// The handshake that uses the keys. Only its curve matters here.
const NOISE: &str = "Noise_XXpsk3_25519_ChaChaPoly_BLAKE2s";
/// Most key pairs to generate for a greater ID. One of a thousand originals needs more.
const MOST_KEYS: usize = 7000;
/// Largest valid file. It only has a few short lines.
const MAX_FILE: u64 = 4096;

/// A node's key pair and its ID.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// Curve25519 public key.
    pub public: [u8; 32],
    /// Curve25519 private key.
    pub private: [u8; 32],
    /// The ID, which is derived from the public key.
    pub id: PeerId,
}

impl fmt::Debug for Identity {
    /// Omits the private key, so that it never appears in a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// Why there is no identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be read.
    #[error("cannot read the node's identity {}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The content is damaged.
    #[error(
        "the node's identity {} is damaged ({fault}): restore it from a backup, or remove it to \
        start as a new node",
        path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        fault: &'static str,
    },
    /// The random generator or the curve failed.
    #[error("cannot generate a key pair: {0}")]
    Generate(&'static str),
}

impl Identity {
    /// Reads the identity from a state directory, or creates one. Sets a damaged file aside: the
    /// node finds its addresses without it.
    ///
    /// # Errors
    /// The file cannot be read, or is from a newer release.
    pub fn load_or_create(state: &StateDir) -> Result<Self, IdentityError> {
        let path = StateFile::Identity.path(state.path());
        match read(&path).map(|text| parse(&text)) {
            Ok(Ok(identity)) => Ok(identity),
            Ok(Err(Fault::Damaged(fault))) => match durable::set_aside(&path, fault) {
                Ok(()) => Self::create(state),
                Err(_) => Err(IdentityError::Damaged { path, fault }),
            },
            Ok(Err(Fault::Newer)) => {
                let fault = "unsupported version";
                Err(IdentityError::Damaged { path, fault })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::create(state),
            Err(error) => Err(IdentityError::Io { path, error }),
        }
    }

    fn create(state: &StateDir) -> Result<Self, IdentityError> {
        let original = read(&StateFile::Identity.path(&state.path().join(ASIDE))).ok();
        let original = original.and_then(|text| parse(&text).ok());
        let identity = Self::generate_above(original.map(|original| original.id))?;
        let (private, public) = (hex(&identity.private), hex(&identity.public));
        let text = format!("{HEADER}\nprivate {private}\npublic {public}\n");
        state.store(StateFile::Identity, text.into());
        Ok(identity)
    }

    /// Generates a key pair whose ID is greater than that of the original machine. Of two nodes
    /// with one name, the one with the smaller ID gives out addresses.
    fn generate_above(original: Option<PeerId>) -> Result<Self, IdentityError> {
        let mut identity = Self::generate()?;
        for _ in 0..MOST_KEYS {
            if original.is_none_or(|original| identity.id > original) {
                break;
            }
            identity = Self::generate()?;
        }
        Ok(identity)
    }

    pub(crate) fn generate() -> Result<Self, IdentityError> {
        let params = NOISE
            .parse()
            .map_err(|_| IdentityError::Generate("the handshake is not supported"))?;
        let pair = snow::Builder::new(params)
            .generate_keypair()
            .map_err(|_| IdentityError::Generate("cannot get random bytes from the kernel"))?;
        let private = pair.private.try_into();
        let private = private.map_err(|_| IdentityError::Generate("the key has a wrong length"))?;
        Self::of_private(private).ok_or(IdentityError::Generate("the curve is not supported"))
    }

    /// Computes the public key and the ID.
    fn of_private(private: [u8; 32]) -> Option<Self> {
        let mut curve = DefaultResolver.resolve_dh(&DHChoice::Curve25519)?;
        curve.set(&private);
        let public: [u8; 32] = curve.pubkey().try_into().ok()?;
        let digest = digest::digest(&digest::SHA256, &public);
        let id = PeerId::from_digest(digest.as_ref().try_into().ok()?);
        Some(Self {
            public,
            private,
            id,
        })
    }
}

/// Returns a number that is larger than that of any earlier start with this state directory, even
/// if the clock was set back: the time in milliseconds, or the last number plus one.
///
/// Links do not wait until it is on disk. A crash before that only matters if the clock is set back
/// as well.
pub fn next_start(state: &StateDir) -> u64 {
    let last: u64 = StateFile::Starts.load(state.path());
    let start = unix_ms().max(last.saturating_add(1));
    state.store(StateFile::Starts, format!("{start}\n").into());
    start
}

fn read(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    if metadata.len() > MAX_FILE || !metadata.is_file() {
        // Treated as a damaged file.
        return Ok(String::new());
    }
    if metadata.permissions().mode() & 0o077 != 0 {
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        tracing::warn!(path = %path.display(), "corrected the mode of the private key");
    }
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(String::new()),
        result => result,
    }
}

/// Why a file has no identity.
enum Fault {
    /// A newer release wrote it.
    Newer,
    Damaged(&'static str),
}

fn parse(text: &str) -> Result<Identity, Fault> {
    use Fault::Damaged;
    let mut lines = text.lines();
    match lines.next() {
        Some(HEADER) => {}
        Some(line) if line.starts_with("weft identity ") => return Err(Fault::Newer),
        _ => return Err(Damaged("it does not begin with \"weft identity\"")),
    }
    let mut key = |name| {
        let line = lines.next()?.strip_prefix(name)?;
        unhex(line.trim())
    };
    let private = key("private ").ok_or(Damaged("its private key is not 64 hexadecimal digits"))?;
    let public = key("public ").ok_or(Damaged("its public key is not 64 hexadecimal digits"))?;
    let identity = Identity::of_private(private).ok_or(Damaged("its curve is not supported"))?;
    if identity.public != public {
        return Err(Damaged("its public key does not belong to its private key"));
    }
    Ok(identity)
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn unhex(text: &str) -> Option<[u8; 32]> {
    if text.len() != 64 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    let mut bytes = [0; 32];
    for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = StateFile::Identity.name();
    const STARTS: &str = StateFile::Starts.name();

    fn start<T>(dir: &Path, step: fn(&StateDir) -> T) -> T {
        let state = StateDir::new(dir);
        let result = step(&state);
        state.settle();
        result
    }

    fn load(dir: &Path) -> Result<Identity, IdentityError> {
        start(dir, Identity::load_or_create)
    }

    #[test]
    fn identity_is_created_once() {
        let dir = tempfile::tempdir().unwrap();
        let first = load(dir.path()).unwrap();
        assert_eq!(load(dir.path()).unwrap(), first);
        let mode = fs::metadata(dir.path().join(FILE))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        let other = tempfile::tempdir().unwrap();
        assert_ne!(load(other.path()).unwrap().id, first.id);
        assert!(!format!("{first:?}").contains(&hex(&first.private)));
    }

    /// RFC 7748 §6.1, Alice's pair.
    #[test]
    fn public_key_is_curve25519() {
        let private = "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a";
        let public = "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a";
        let identity = Identity::of_private(unhex(private).unwrap()).unwrap();
        assert_eq!(hex(&identity.public), public);
    }

    #[test]
    fn damaged_file_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let first = load(dir.path()).unwrap();
        let good = fs::read_to_string(&path).unwrap();
        let public = good.lines().nth(2).unwrap();
        let flipped = if public.ends_with('0') { "1" } else { "0" };
        for bad in [
            Vec::new(),
            good[..40].into(),
            good[..good.len() - 2].into(),
            format!("{}{flipped}\n", &good[..good.len() - 2]).into(),
            vec![b'x'; 5000],
            vec![0xff, 0xfe],
        ] {
            fs::write(&path, &bad).unwrap();
            let new = load(dir.path()).unwrap();
            assert!(new != first);
            assert_eq!(load(dir.path()).unwrap(), new);
            let aside = dir.path().join("identity.key.damaged");
            assert_eq!(fs::read(aside).unwrap(), bad);
        }
    }

    #[test]
    fn file_of_a_newer_release_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        fs::write(&path, "weft identity 2\n").unwrap();
        let error = load(dir.path()).unwrap_err();
        assert!(error.to_string().contains("restore it"), "{error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "weft identity 2\n");
    }

    #[test]
    fn start_number_only_grows() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(dir.path(), next_start);
        assert!(start(dir.path(), next_start) > first);
        // The clock was set back.
        fs::write(dir.path().join(STARTS), format!("{}\n", u64::MAX - 9)).unwrap();
        assert_eq!(start(dir.path(), next_start), u64::MAX - 8);
        fs::write(dir.path().join(STARTS), [0xff]).unwrap();
        assert!(start(dir.path(), next_start) >= first);
    }

    #[test]
    fn mode_of_a_readable_file_is_corrected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        load(dir.path()).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        load(dir.path()).unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}
