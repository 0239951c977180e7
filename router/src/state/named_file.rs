//! Reads files whose path comes from an operator. They may be devices, pipes, or very large.

use std::fs::OpenOptions;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use nix::fcntl::OFlag;
use zeroize::Zeroizing;

/// Time limit for reading a pipe. The program behind it may have to ask a vault.
const PIPE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of reads from an empty pipe.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reads a text of at most `most` bytes. It may begin with a byte order mark ([`without_mark`]).
///
/// # Errors
/// The file cannot be read, is too long, does not end in time, or is neither UTF-8 nor UTF-16.
pub fn read(path: &Path, most: usize) -> io::Result<Zeroizing<String>> {
    decode(&bytes(path, most)?)
}

/// Reads at most `most` bytes.
///
/// # Errors
/// The file cannot be read, is too long, or does not end in time.
pub fn bytes(path: &Path, most: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    read_within(path, most, PIPE_TIMEOUT)
}

fn read_within(path: &Path, most: usize, timeout: Duration) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut file = OpenOptions::new()
        .read(true)
        .custom_flags(OFlag::O_NONBLOCK.bits())
        .open(path)?;
    let end = Instant::now() + timeout;
    let mut bytes = Zeroizing::new(vec![0; most + 1]);
    let mut len = 0;
    while len <= most {
        match file.read(&mut bytes[len..]) {
            Ok(0) => return Ok(Zeroizing::new(bytes[..len].to_vec())),
            Ok(more) => len += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if Instant::now() > end {
                    let message = format!(
                        "the file does not end within {timeout:?}: use a regular file, or close \
                        the pipe after writing"
                    );
                    return Err(io::Error::new(io::ErrorKind::TimedOut, message));
                }
                sleep(POLL_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
    let message = format!("the file has more than {most} bytes: use a smaller one");
    Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as Windows saves it.
///
/// # Errors
/// The bytes are neither.
pub fn decode(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    let (text, error) = pasted::decode(bytes);
    let text = Zeroizing::new(text);
    error.map_or(Ok(text), |error| {
        Err(io::Error::new(io::ErrorKind::InvalidData, error))
    })
}

/// The text without the byte order mark that some editors write before it.
pub fn without_mark(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// Reads a file of the system that need not exist. Logs any other error.
pub fn read_optional(path: &Path) -> Vec<u8> {
    let read = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        read => read.map_err(|error| format!("{}: {error}", path.display())),
    };
    read.or_warn("cannot read a file").unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::thread;

    use nix::sys::stat::Mode;

    use super::*;

    #[test]
    fn endless_file_is_an_error() {
        let error = read(Path::new("/dev/zero"), 100).unwrap_err().to_string();
        assert!(error.contains("more than 100 bytes"), "{error}");

        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
        let both = || OpenOptions::new().read(true).write(true).open(&pipe);
        let _silent = both().unwrap();
        let error = read_within(&pipe, 100, POLL_INTERVAL)
            .unwrap_err()
            .to_string();
        assert!(error.contains("does not end"), "{error}");
    }

    #[test]
    fn text_in_the_encodings_of_editors() {
        let text = "schlüssel = 1\n";
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| {
            let marked = format!("\u{feff}{text}");
            marked.encode_utf16().flat_map(to_bytes).collect::<Vec<_>>()
        };
        let marked = format!("\u{feff}{text}").into_bytes();
        let saved = [
            text.as_bytes().to_vec(),
            marked,
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ];
        for bytes in saved {
            assert_eq!(without_mark(&decode(&bytes).unwrap()), text);
        }
        for (bytes, fault) in [
            (&b"pass\xe4word"[..], "line 1, column 5"),
            (b"\xff\xfea", "UTF-16"),
            (b"\xff\xfe\x00\xd8", "UTF-16"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(fault), "{error}");
        }
    }

    #[test]
    fn pipe_is_read_to_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
        // Otherwise the writer may open the pipe between two reads and fail.
        let mut reader = OpenOptions::new();
        let reader = reader.read(true).custom_flags(OFlag::O_NONBLOCK.bits());
        let _reader = reader.open(&pipe).unwrap();
        let (to, most) = (pipe.clone(), "one\ntwo\n".len());
        let writer = thread::spawn(move || {
            let mut file = OpenOptions::new().write(true).open(to).unwrap();
            for line in ["one\n", "two\n"] {
                file.write_all(line.as_bytes()).unwrap();
                sleep(POLL_INTERVAL * 3);
            }
        });
        // An unopened pipe reads as empty.
        let text = loop {
            match read_within(&pipe, most, Duration::from_secs(120)).unwrap() {
                text if text.is_empty() => sleep(POLL_INTERVAL),
                text => break text,
            }
        };
        writer.join().unwrap();
        assert_eq!(*text, b"one\ntwo\n");
    }
}
