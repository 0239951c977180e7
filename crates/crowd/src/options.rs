//! The command line.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;
use clap::value_parser;
use ipnet::Ipv4Net;

/// Options of `weft-bench crowd`.
#[derive(Debug, Clone, clap::Parser)]
pub struct Options {
    /// Number of peers, from 20 to 10000
    #[arg(long, default_value_t = 1000)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(20..=10_000))]
    pub(crate) nodes: usize,
    /// The pods' range, a /16 or larger [default: 10.32.0.0/12; above 3000 nodes, 10.64.0.0/10]
    #[arg(long, value_name = "CIDR", value_parser = parse_range)]
    range: Option<Ipv4Net>,
    /// The router to measure [default: weft in the directory of this program]
    #[arg(long, value_name = "PATH")]
    pub weft: Option<PathBuf>,
    /// A second router, which alternates with the first
    #[arg(long, value_name = "PATH")]
    pub(crate) beside: Option<PathBuf>,
    /// Runs of each router; the table shows medians
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    pub(crate) rounds: u16,
    /// Encrypt the pods' frames
    #[arg(long)]
    pub(crate) encryption: bool,
    /// Give the router the last name of all Nodes instead of the first; skips the phase delete
    #[arg(long)]
    last: bool,
    /// Phases to run, always in the order below [default: all]
    #[arg(long, value_name = "PHASE,...", value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Length of each timed phase
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u32).range(2..=3600))]
    pub(crate) seconds: u32,
    /// Pause between the start and the other phases. New pods are announced for 50 s
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub(crate) settle: u32,
    /// Time limit for a start, for links to return, and for taking over deleted Nodes
    #[arg(long, value_name = "SECONDS", default_value_t = 240)]
    pub(crate) patience: u32,
    /// Keep each run's log and state below this directory, which must be on a disk
    #[arg(long, value_name = "DIR")]
    pub(crate) keep: Option<PathBuf>,
    /// More arguments for `weft run`
    #[arg(last = true)]
    pub(crate) router_args: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Phase {
    /// The router joins the cluster and gets 15 pods; always runs
    Start,
    /// Nothing changes; also runs for the phases that subtract its cost
    Rest,
    /// One pod a second starts or ends on other nodes
    Trickle,
    /// Ten pods a second start or end on other nodes
    Churn,
    /// Pods start on the router's node
    Pod,
    /// Other nodes join
    Join,
    /// Prometheus scrapes the metrics
    Scrape,
    /// weft status --all, also with as many faults as the reports hold
    Status,
    /// The main views of weft ui
    Page,
    /// The router hands over to a new one, while a pod pings another node
    Reload,
    /// UDP has 30 % loss, then fails, then is repaired
    Loss,
    /// Every tenth node, up to 100, has traffic and answers datagrams up to 4 s late
    Late,
    /// All routers restart in 25 rounds, each a quarter of --seconds long
    Update,
    /// All routers restart together
    Restart,
    /// Five nodes lose power, and their Nodes are deleted
    Delete,
}

impl Options {
    pub(crate) fn range(&self) -> Ipv4Net {
        self.range.unwrap_or(match self.nodes {
            ..=3000 => Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), 12),
            _ => Ipv4Net::new_assert(Ipv4Addr::new(10, 64, 0, 0), 10),
        })
    }

    /// Whether the nodes take about 90 % of the blocks, or more.
    pub(crate) fn is_range_nearly_full(&self) -> bool {
        // A block has 256 addresses, and blocks cover 15/16 of the range: 256 × 16/15 ÷ 0.88 = 310.
        self.nodes * 310 > 1 << (32 - self.range().prefix_len())
    }

    /// The Nodes with the first names watch all others, and take over deleted ones.
    pub(crate) const fn router_name(&self) -> &'static str {
        if self.last { "worker-last" } else { "first" }
    }

    /// The log's name for the path of pods' frames. Encrypted ones never take the kernel path.
    pub(crate) const fn path(&self) -> &'static str {
        if self.encryption {
            "link"
        } else {
            "kernel path"
        }
    }

    pub(crate) fn runs(&self, phase: Phase) -> bool {
        use Phase::{Churn, Delete, Join, Pod, Rest, Start, Trickle};
        let is_chosen = |phase| self.phases.is_empty() || self.phases.contains(&phase);
        match phase {
            Start => true,
            Delete if self.last => false,
            Rest => [Rest, Trickle, Churn, Pod, Join, Delete]
                .into_iter()
                .any(is_chosen),
            _ => is_chosen(phase),
        }
    }
}

fn parse_range(text: &str) -> Result<Ipv4Net, &'static str> {
    let range = text.parse::<Ipv4Net>().ok();
    let range = range.filter(|range| range.prefix_len() <= 16 && *range == range.trunc());
    range.ok_or("use an IPv4 network of /16 or larger, such as 10.32.0.0/12")
}
