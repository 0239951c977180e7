//! Removes secrets from the environment, which the kernel shows in `/proc/PID/environ`.

use std::ffi::{CString, OsString};
use std::io;

/// Removes a variable and returns its value. The copy that the kernel shows is overwritten.
///
/// # Errors
/// If other threads are running, or the name is invalid.
pub fn take(name: &str) -> io::Result<Option<OsString>> {
    let threads = std::fs::read_dir("/proc/self/task")?.count();
    if threads != 1 {
        return Err(io::Error::other(format!(
            "{threads} threads are running: variables can only be removed before starting threads"
        )));
    }
    let value = std::env::var_os(name);
    crate::sys::environment::wipe(&CString::new(name)?);
    Ok(value)
}
