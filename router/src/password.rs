//! The cluster's password: its sources, and the key derived from it for handshakes.
//!
//! It comes from a file with one password per line, or from the variable `WEFT_PASSWORD`. The first
//! password is used. A second one is accepted from other nodes, so that a cluster can change its
//! password without an outage. The key is derived with Argon2id (RFC 9106), which makes guessing
//! expensive for an attacker who has recorded a handshake.
//!
//! The keys are stored in the state directory, so that a restarted router has them at once.

pub(crate) mod follow;
pub(crate) mod host;
mod mistake;
mod origin;
pub(crate) mod secret;
pub(crate) mod sessions;
pub(crate) mod snapshots;

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use argon2::{Algorithm, Argon2, Params, Version};
use hostnet::errors::ResultExt as _;
use mesh::noise::Psk;
use zeroize::{Zeroize as _, Zeroizing};

use crate::state::identity::{hex, unhex};
use crate::state::{StateDir, StateFile, named_file};
use mistake::Mistake;

/// The environment variable with the password.
pub const VARIABLE: &str = "WEFT_PASSWORD";

/// The second recommended option of RFC 9106 §4, but with one thread: 64 MiB, three passes.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
/// All clusters use the same salt, so that nodes only need the password. Attackers can therefore
/// precompute guesses for all clusters at once, so passwords should be long.
const SALT: &[u8] = b"weft cluster password, version 1";
/// Most passwords at a time: the current one, and the previous or next one.
const MOST: usize = 2;
/// Longest password in bytes.
const LONGEST: usize = 1024;
/// Largest password file in bytes.
const MAX_FILE: usize = 16 << 10;
/// Passwords with fewer bytes cause a warning, because they can be guessed.
const SHORT: usize = 16;

const HEADER: &str = "weft password keys 1";

/// Reads the keys that an earlier start has derived. The passwords may have changed since. `None`
/// if this node had no password.
///
/// # Errors
/// The file cannot be read or is damaged.
pub fn stored_keys(state_dir: &Path) -> Result<Option<Vec<Psk>>, PasswordError> {
    let path = StateFile::Keys.path(state_dir);
    let text = match fs::read_to_string(&path) {
        Ok(text) => Zeroizing::new(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(PasswordError::Read { path, error }),
    };
    let keys = text.strip_prefix(HEADER).and_then(|lines| {
        let lines = lines.trim().lines();
        lines
            .map(|line| unhex(line).map(Psk::new))
            .collect::<Option<Vec<_>>>()
    });
    let keys = keys.filter(|keys| (1..=MOST).contains(&keys.len()));
    keys.map(Some).ok_or(PasswordError::Damaged(path))
}

/// Stores the derived keys for the next start, or removes them if there is no password.
pub fn store_keys(state: &StateDir, keys: &[Psk]) {
    if keys.is_empty() {
        state.remove(StateFile::KeysOrigin);
        return state.remove(StateFile::Keys);
    }
    let mut text = Zeroizing::new(HEADER.to_owned());
    for key in keys {
        text.push('\n');
        text.push_str(&Zeroizing::new(hex(key.bytes())));
    }
    state.store(StateFile::Keys, text.as_bytes().into());
}

/// The passwords that this node last read from the cluster's Secret, so that it can restore them
/// there.
pub fn stored_text(state_dir: &Path) -> Option<Passwords> {
    let text = match fs::read_to_string(StateFile::Secret.path(state_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        read => Zeroizing::new(read.or_warn("cannot read the stored password")?),
    };
    Passwords::parse(&text, StateFile::Secret.name()).ok()
}

/// Stores these passwords, or removes them if the password has another source.
pub fn store_text(state: &StateDir, passwords: Option<&Passwords>) {
    match passwords {
        Some(passwords) => state.store(StateFile::Secret, passwords.text().as_bytes().into()),
        None => state.remove(StateFile::Secret),
    }
}

/// Removes everything that is stored. Otherwise the next installation would keep to this password.
///
/// # Errors
/// A file cannot be removed.
pub fn forget(state_dir: &Path) -> Result<(), PasswordError> {
    let files = StateFile::OF_PASSWORD
        .into_iter()
        .chain([StateFile::Inherited]);
    for path in files.map(|file| file.path(state_dir)) {
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(PasswordError::Forget { path, error });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Why there is no valid password.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    /// The file cannot be read.
    #[error("cannot read the password file {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A stored file cannot be removed.
    #[error("cannot remove the stored password {}: {error}: remove it by hand", path.display())]
    Forget {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The stored keys are damaged.
    #[error("the stored password keys {} are damaged", .0.display())]
    Damaged(PathBuf),
    /// It contains no password.
    #[error("{0} contains no password: write one on a line that does not begin like a comment")]
    Empty(String),
    /// It contains too many passwords. The second text names a line.
    #[error(
        "{0} contains more than {MOST} passwords: keep the current one and at most one other{1}"
    )]
    TooMany(String, String),
    /// A password is too long.
    #[error("{0} contains a password of more than {LONGEST} bytes")]
    TooLong(String),
    /// There are two sources.
    #[error("{VARIABLE} and --password-file are both set: use only one")]
    Twice,
    /// There is not enough memory.
    #[error("cannot derive the password's key: {0}")]
    Stretch(String),
}

/// The passwords. The first is used, and a second one is accepted from other nodes.
#[derive(Clone, PartialEq, Eq)]
pub struct Passwords {
    all: Vec<Zeroizing<String>>,
    /// The first mistaken line, with its number.
    mistake: Option<(usize, Mistake)>,
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").finish_non_exhaustive()
    }
}

impl Passwords {
    /// Reads a file with one password per line, and comments. A line that looks like a comment is a
    /// password if `is_in_use` says so, because other nodes may have no other. That also gets the
    /// number of other passwords.
    ///
    /// # Errors
    /// There are no passwords, or too many.
    pub fn read(
        path: &Path,
        is_in_use: impl Fn(&str, usize) -> bool,
    ) -> Result<Self, PasswordError> {
        let failed = |error| PasswordError::Read {
            path: path.to_owned(),
            error,
        };
        let text = named_file::read(path, MAX_FILE).map_err(failed)?;
        let is_comment = |line: &str| Mistake::of(line, "") == Some(Mistake::Comment);
        // The first line is the password that 0.4.0 uses. A later one of several words is none.
        let may_be_in_use =
            |index: usize, line: &str| index == 0 || !line.contains(char::is_whitespace);
        let others = lines(&text).filter(|(_, line)| !is_comment(line)).count();
        let candidates = lines(&text).enumerate();
        let candidates =
            candidates.filter(|(index, (_, line))| is_comment(line) && may_be_in_use(*index, line));
        let candidates = candidates.map(|(_, line)| line).take(MOST);
        let in_use = Vec::from_iter(candidates.filter(|(_, line)| is_in_use(line, others)));
        let lines = lines(&text).filter(|line| !is_comment(line.1) || in_use.contains(line));
        Self::of(lines, &format!("the password file {}", path.display()))
    }

    /// [`Self::read`] for a node with this state directory.
    ///
    /// # Errors
    /// As there.
    pub fn read_for(path: &Path, state_dir: &Path) -> Result<Self, PasswordError> {
        Self::read(path, |line, others| {
            // Deriving a key takes a moment.
            let stored = stored_keys(state_dir).ok().flatten();
            let stored = stored.filter(|keys| keys.len() > others);
            stored.is_some_and(|keys| stretch(line).is_ok_and(|key| keys.contains(&key)))
        })
    }

    /// Parses a text with one password per line. `place` names its source in errors.
    ///
    /// # Errors
    /// There are no passwords, or too many.
    pub fn parse(text: &str, place: &str) -> Result<Self, PasswordError> {
        Self::of(lines(text), place)
    }

    fn of<'a>(
        lines: impl Iterator<Item = (usize, &'a str)>,
        place: &str,
    ) -> Result<Self, PasswordError> {
        let mut passwords: Vec<Zeroizing<String>> = Vec::new();
        let mut mistake = None;
        for (number, password) in lines {
            let previous = passwords.last().map_or("", |previous| previous);
            mistake = mistake.or_else(|| Some((number, Mistake::of(password, previous)?)));
            if !passwords.iter().any(|known| **known == password) {
                passwords.push(Zeroizing::new(password.to_owned()));
            }
            if passwords.len() > MOST {
                let line = match mistake {
                    Some((number, mistake)) => format!("; line {number} {mistake}"),
                    None => format!("; line {number} is the third"),
                };
                return Err(PasswordError::TooMany(place.to_owned(), line));
            }
        }
        if passwords.is_empty() {
            return Err(PasswordError::Empty(place.to_owned()));
        }
        if passwords.iter().any(|password| password.len() > LONGEST) {
            return Err(PasswordError::TooLong(place.to_owned()));
        }
        Ok(Self {
            all: passwords,
            mistake,
        })
    }

    /// Whether this is one of them.
    pub fn contains(&self, password: &str) -> bool {
        self.all.iter().any(|own| **own == password)
    }

    /// The message about a line that was hardly meant as a password. `place` names the source.
    pub fn mistake(&self, place: &str) -> Option<String> {
        let (number, mistake) = self.mistake?;
        Some(format!(
            "line {number} of {place} {mistake}. If other nodes have the same line, rotate the \
            password (docs/security.md)"
        ))
    }

    /// The password that this node uses.
    pub fn current(&self) -> &str {
        self.all.first().map_or("", |password| password)
    }

    /// The passwords, one per line.
    pub fn text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::new());
        for password in &self.all {
            text.push_str(password);
            text.push('\n');
        }
        text
    }

    /// Logs warnings about weak protection. `file` is the passwords' source, if that is a file.
    pub fn warn(&self, file: Option<&Path>) {
        let readable = |path: &&Path| fs::metadata(path).is_ok_and(|file| file.mode() & 0o004 != 0);
        if let Some(path) = file.filter(readable) {
            tracing::warn!(path = %path.display(), "the password file is readable by all users: run chmod 600");
        }
        if self.all.iter().any(|password| password.len() < SHORT) {
            tracing::warn!(
                "the password is short and may be guessed: use at least 16 random letters"
            );
        }
    }

    /// Derives the key of each password. Takes a second on a slow processor.
    ///
    /// # Errors
    /// There is not enough memory.
    pub fn stretch(&self) -> Result<Vec<Psk>, PasswordError> {
        self.all.iter().map(|password| stretch(password)).collect()
    }
}

/// The lines that are not blank, with their numbers, and without blanks or a byte order mark.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text
        .lines()
        .map(|line| named_file::without_mark(line).trim());
    (1..).zip(lines).filter(|(_, line)| !line.is_empty())
}

fn stretch(password: &str) -> Result<Psk, PasswordError> {
    let failed = |error: argon2::Error| PasswordError::Stretch(error.to_string());
    let params = Params::new(MEMORY_KIB, PASSES, 1, Some(32)).map_err(failed)?;
    let mut key = [0; 32];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(password.as_bytes(), SALT, &mut key)
        .map_err(failed)?;
    let psk = Psk::new(key);
    key.zeroize();
    Ok(psk)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        fs::write(&path, text).unwrap();
        (dir, path)
    }

    #[test]
    fn one_password_or_two() {
        let (_dir, path) = write("correct horse battery\n");
        let one = Passwords::read(&path, |_, _| false)
            .unwrap()
            .stretch()
            .unwrap();
        assert_eq!(one.len(), 1);
        let (_dir, path) = write("another long password\r\n\ncorrect horse battery");
        let two = Passwords::read(&path, |_, _| false)
            .unwrap()
            .stretch()
            .unwrap();
        assert_eq!(two.len(), 2);
        assert_eq!(two[1], one[0]);
        assert_ne!(two[0], two[1]);
    }

    /// A file as editors save it has the same password.
    #[test]
    fn password_in_a_file_as_people_save_it() {
        let clean = Passwords::parse("correct horse", "").unwrap();
        assert_eq!(clean.all.len(), 1);
        for text in [
            "correct horse \n",
            "\u{feff}correct horse\r\n",
            "\n\tcorrect horse\t\r\n\r\n",
        ] {
            assert_eq!(Passwords::parse(text, "").unwrap(), clean, "{text:?}");
        }
        let two = Passwords::parse("new one \nold one \n", "").unwrap();
        assert_eq!(two.text().as_str(), "new one\nold one\n");
    }

    proptest::proptest! {
        #[test]
        fn comment_admits_nobody(
            comments in proptest::collection::vec("\u{feff}? ?(#|##|;|//) ?[a-z-]{0,9}( [a-z]{1,9}){0,3}\r?", 1..5),
            at: proptest::sample::Index,
        ) {
            let mut lines = comments.clone();
            lines.insert(at.index(comments.len() + 1), "a password that is long enough".to_owned());
            let (_dir, path) = write(&lines.join("\n"));
            let read = Passwords::read(&path, |_, _| false).unwrap();
            proptest::prop_assert_eq!(read.text().to_string(), "a password that is long enough\n");
            proptest::prop_assert_eq!(read.mistake("it"), None);
        }
    }

    #[test]
    fn password_in_use_may_look_like_a_comment() {
        for (text, in_use, expected) in [
            ("#x7Gh\nnew one", "#x7Gh", Some("#x7Gh\nnew one\n")),
            ("# of old", "# of old", Some("# of old\n")),
            ("# ours\nreal", "# ours", Some("# ours\nreal\n")),
            ("real\n# ours", "# ours", Some("real\n")),
            ("################", "", None),
            ("# Ansible managed", "", None),
        ] {
            let (_dir, path) = write(text);
            let read = Passwords::read(&path, |line, _| line == in_use).ok();
            assert_eq!(read.map(|all| all.text().to_string()).as_deref(), expected);
        }
    }

    #[test]
    fn derived_keys_are_readable_only_by_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(stored_keys(dir.path()).unwrap(), None);
        let keys = vec![Psk::new([7; 32]), Psk::new([0xfe; 32])];
        let state = StateDir::new(dir.path());
        store_keys(&state, &keys);
        state.settle();
        assert_eq!(stored_keys(dir.path()).unwrap().as_ref(), Some(&keys));
        let file = StateFile::Keys.path(dir.path());
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        for damaged in ["", HEADER, "weft password keys 1\nxy"] {
            fs::write(&file, damaged).unwrap();
            let error = stored_keys(dir.path()).unwrap_err().to_string();
            assert!(error.contains("password.keys"), "{damaged}: {error}");
        }
        store_keys(&state, &[]);
        state.settle();
        store_keys(&state, &[]);
        state.settle();
        assert!(!file.exists());
    }

    #[test]
    fn errors_name_the_file_and_the_fault() {
        for (text, fault) in [
            ("\n \n", "contains no password"),
            ("a\nb\nc\n", "more than 2"),
            (&"x".repeat(1025), "1024 bytes"),
        ] {
            let (_dir, path) = write(text);
            let error = Passwords::read(&path, |_, _| false)
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("/password") && error.contains(fault),
                "{error}"
            );
        }
        let missing =
            Passwords::read(Path::new("/nonexistent/password"), |_, _| false).unwrap_err();
        assert!(missing.to_string().contains("/nonexistent/password"));
    }
}
