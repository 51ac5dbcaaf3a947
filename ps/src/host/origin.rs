//! Identifies the listening socket, which only one process can own at a time
//! (docs/internals/protocol.md 8.7).

use std::net::SocketAddr;

/// Returns the boot ID, network namespace and bound address, or an empty string if the OS does not
/// report them. A process with the same origin as an earlier one knows that the earlier one
/// released the socket.
pub(crate) fn of(bound: SocketAddr) -> String {
    system().map_or_else(String::new, |system| format!("{system}/{bound}"))
}

#[cfg(not(feature = "sim"))]
fn system() -> Option<String> {
    downpour_platform::platform().network_id()
}

/// Each simulated host has its own address, so the address alone identifies it.
#[cfg(feature = "sim")]
fn system() -> Option<String> {
    Some("simulated".into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::of;

    #[test]
    fn origin_is_equal_only_for_the_same_address() {
        let at = |address: &str| of(address.parse().expect("an address"));
        assert!(at("127.0.0.1:7170").ends_with("/127.0.0.1:7170"));
        assert_eq!(at("127.0.0.1:7170"), at("127.0.0.1:7170"));
        assert_ne!(at("127.0.0.1:7170"), at("127.0.0.1:7171"));
        assert_ne!(at("127.0.0.1:7170"), at("0.0.0.0:7170"));
    }
}
