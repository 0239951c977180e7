//! The connectivity test between nodes (`weft test`): checks and results.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use wire::PeerName;

/// Starts a test.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TestRequest {
    /// The nodes to test, at most [`MAX_NODES`](Self::MAX_NODES); empty for all nodes of the
    /// cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<PeerName>,
}

impl TestRequest {
    /// Longest duration of a test. Only slow links need more than a few seconds.
    pub const TIME_LIMIT: Duration = Duration::from_secs(28);
    /// Most nodes in one test. Each node checks every other, so the report grows quadratically.
    pub const MAX_NODES: usize = 100;
}

/// Answer to [`TestRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestReport {
    /// Whether every node took part and every check passed.
    pub passed: bool,
    /// The tested nodes, by name.
    pub nodes: Vec<TestedNode>,
    /// The results, by the node that made the checks.
    pub results: Vec<TestResult>,
}

/// A node in the test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestedNode {
    /// Its name.
    pub name: PeerName,
    /// Its software version, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The address of its test endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// Why it took no part, or only in some checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestResult {
    /// The node whose endpoint sent the packets.
    pub from: PeerName,
    /// The node that should have answered.
    pub to: PeerName,
    /// What was sent.
    pub check: TestCheck,
    /// Whether the packets were of IPv6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// The round-trip time in microseconds, if there was an answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Why there was no answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// With [`TestCheck::Host`]: the node's own addresses that answer no ping of a pod. They fail no
    /// test, because a firewall may be meant to drop these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<IpAddr>,
}

/// The kind of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TestCheck {
    /// A ping to the other node's endpoint.
    Pod,
    /// A ping to the other node's bridge address.
    Host,
    /// A ping to the other endpoint, as large as the pods' MTU allows, with "don't fragment" set.
    FullSize,
    /// A UDP datagram to port 53 of the other endpoint, with 512 bytes of data like a DNS message.
    Dns,
    /// A TCP segment to the other endpoint. As in pods, the network card completes its checksum.
    Tcp,
    /// A ping to one of the other node's own addresses. Reports have it in [`TestResult::missed`].
    Node,
    /// A check from a later version.
    #[serde(other)]
    Other,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_match_the_documentation() {
        let text = r#"{"from":"a","to":"b","check":"full_size","error":"lost"}"#;
        let result: TestResult = serde_json::from_str(text).unwrap();
        assert_eq!(result.check, TestCheck::FullSize);
        assert_eq!(serde_json::to_string(&result).unwrap(), text);
        let later = text.replace("full_size", "quic");
        let later: TestResult = serde_json::from_str(&later).unwrap();
        assert_eq!(later.check, TestCheck::Other);
    }
}
