//! The environment of the process.

use std::ffi::CStr;

use nix::libc;

/// Overwrites the value of a variable with zeros, and removes the variable.
///
/// No other thread may be running, because it could access the environment.
pub(crate) fn wipe(name: &CStr) {
    // SAFETY: the name ends with a zero. No other thread runs that could change the environment.
    let value = unsafe { libc::getenv(name.as_ptr()) };
    if value.is_null() {
        return;
    }
    // SAFETY: getenv returns a string of the environment, which ends with a zero.
    let len = unsafe { libc::strlen(value) };
    // SAFETY: these bytes belong to the string. The environment is writable (environ(7)), and there
    // are no references to it, because std returns copies.
    unsafe { value.write_bytes(0, len) };
    // SAFETY: as for getenv.
    unsafe { libc::unsetenv(name.as_ptr()) };
}
