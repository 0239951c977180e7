//! Selects the sources of glibc's Name Service Switch (nsswitch.conf(5), `<nss.h>`).

use std::ffi::{CStr, c_char, c_int};

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
}

/// The databases that getaddrinfo(3), getnameinfo(3) and lookups of users and groups read, each with
/// the sources that are part of glibc since 2.34.
const BUILT_IN: [(&CStr, &CStr); 7] = [
    (c"hosts", c"files dns"),
    (c"networks", c"files"),
    (c"services", c"files"),
    (c"protocols", c"files"),
    (c"passwd", c"files"),
    (c"group", c"files"),
    (c"initgroups", c"files"),
];

/// Overrides /etc/nsswitch.conf for this process. No other thread may be running.
pub(crate) fn use_built_in_sources() {
    for (database, sources) in BUILT_IN {
        // SAFETY: both strings are static and end with a zero, and no other thread runs yet. The
        // call fails only for an unknown database or without memory.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}
