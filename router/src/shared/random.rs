//! Random numbers from the kernel.

use std::io;

use ring::rand::{SecureRandom as _, SystemRandom};

/// Random bytes, for example for a key or a seed.
///
/// # Errors
/// The kernel has no random numbers.
pub fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| io::Error::other("cannot get random bytes from the kernel"))?;
    Ok(bytes)
}

/// A random number.
///
/// # Errors
/// The kernel has no random numbers.
pub fn number() -> io::Result<u64> {
    bytes().map(u64::from_ne_bytes)
}
