//! Whether this process runs in a Kubernetes pod.

/// The variable in which kubelet passes the API server's address to every container.
pub const SERVICE_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";

/// Whether kubelet has started this process's container.
pub fn is_in_pod() -> bool {
    std::env::var_os(SERVICE_VARIABLE).is_some()
}

/// Selects advice that the reader can follow. Outside Kubernetes, nobody has `kubectl`.
pub fn in_pod_or<'a>(in_pod: &'a str, elsewhere: &'a str) -> &'a str {
    match is_in_pod() {
        true => in_pod,
        false => elsewhere,
    }
}
