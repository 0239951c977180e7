//! Keeps lookups of host names, users and groups from loading the host's NSS plugins.
//!
//! glibc loads the plugins that /etc/nsswitch.conf lists, even into a static executable. They bring
//! a second C library with them, and some crash there. Dynamic builds get the same restriction, so
//! that tests run what is released. musl has no plugins.

/// Restricts all lookups of the process, including those of libraries, to the files in /etc and to
/// DNS. Call it before other threads start.
pub fn disable_plugins() {
    #[cfg(target_env = "gnu")]
    crate::sys::nss::use_built_in_sources();
}
