//! The links between nodes, as a matrix.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use control::Survey;
use serde::Serialize;

use super::State;
use super::node::{LinkRow, row_of};

/// Most rows and columns. With more, a cell is smaller than three pixels.
pub(super) const MOST_NODES: usize = 150;
/// Up to this many nodes, there is room for numbers in the cells.
const ROOMY: usize = 6;

/// A square of cells. The row sends to the column.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Matrix {
    /// The names of the rows, which are also those of the columns.
    pub names: Vec<String>,
    /// How many there are, with those that are left out.
    pub total: usize,
    /// Most bytes a second in a cell.
    pub top: u64,
    /// One letter for each cell: `0` to `9` is traffic as a part of `top`; `r` relayed, `d`
    /// degraded, `x` down, `?` no report.
    pub rows: Vec<String>,
    /// The numbers in the cells of a small matrix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cells: Option<Vec<Vec<Option<Cell>>>>,
}

/// The numbers of a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Cell {
    /// Bytes a second.
    pub bytes: u64,
    /// Round-trip time in microseconds.
    pub rtt_us: Option<u64>,
    /// The relay.
    pub via: Option<String>,
}

/// The links between all nodes. If there are too many, those in trouble and the busiest.
pub(super) fn links(survey: &Survey) -> Matrix {
    let all: BTreeSet<&str> = names(survey).collect();
    let mut links: BTreeMap<(&str, &str), LinkRow> = survey
        .reports
        .iter()
        .flat_map(|report| {
            let links = report.links.iter();
            links.map(|link| {
                (
                    (report.node.as_str(), link.peer.as_str()),
                    row_of(&report.node, link),
                )
            })
        })
        .collect();
    for (one, other) in survey.lossy_links().into_keys() {
        for ends in [(one, other), (other, one)] {
            if let Some(link) = links.get_mut(&ends) {
                link.state = link.state.max(State::Degraded);
            }
        }
    }
    let names = chosen(&all, &links);
    let top = links.values().map(|link| link.bytes).max().unwrap_or(0);
    let cell = |from: &&str, to: &&str| match links.get(&(*from, *to)) {
        _ if from == to => ' ',
        Some(link) => letter(link.state, link.bytes, top),
        None => '?',
    };
    let rows = names
        .iter()
        .map(|from| names.iter().map(|to| cell(from, to)).collect());
    let numbers = |from: &&str, to: &&str| {
        let link = links.get(&(*from, *to))?;
        Some(Cell {
            bytes: link.bytes,
            rtt_us: link.rtt_us,
            via: link.via.clone(),
        })
    };
    let cells = names
        .iter()
        .map(|from| names.iter().map(|to| numbers(from, to)).collect());
    Matrix {
        total: all.len(),
        top,
        rows: rows.collect(),
        cells: (names.len() <= ROOMY).then(|| cells.collect()),
        names: names.iter().map(|name| (*name).to_owned()).collect(),
    }
}

/// All nodes, whether they have answered or not.
pub(super) fn names(survey: &Survey) -> impl Iterator<Item = &str> {
    let missing = survey.missing.iter().map(|missing| missing.name.as_str());
    survey
        .reports
        .iter()
        .map(|report| report.node.as_str())
        .chain(missing)
}

/// The nodes of the matrix, by name. Above [`MOST_NODES`], keeps the unhealthy and the busiest.
fn chosen<'a>(all: &BTreeSet<&'a str>, links: &BTreeMap<(&str, &str), LinkRow>) -> Vec<&'a str> {
    if all.len() <= MOST_NODES {
        return all.iter().copied().collect();
    }
    let mut weights: BTreeMap<&str, (usize, u64)> = BTreeMap::new();
    for ((from, to), link) in links {
        for end in [from, to] {
            let (bad, bytes) = weights.entry(end).or_default();
            *bad += usize::from(link.state > State::Up);
            *bytes += link.bytes;
        }
    }
    let mut ranked: Vec<&str> = all.iter().copied().collect();
    // One dead node is a bad link of each other node. Only many bad links are a node's own trouble.
    let is_trouble = |bad: usize| if bad > all.len() / 4 { bad } else { 0 };
    ranked.sort_by_key(|name| {
        let (bad, bytes) = weights.get(name).copied().unwrap_or_default();
        Reverse((is_trouble(bad), bytes))
    });
    ranked.truncate(MOST_NODES);
    ranked.sort_unstable();
    ranked
}

fn letter(state: State, bytes: u64, top: u64) -> char {
    match state {
        State::Unknown | State::Unreached => '?',
        State::Relayed => 'r',
        State::Degraded => 'd',
        State::Down | State::Denied => 'x',
        State::Up => {
            let level = (u128::from(bytes) * 9 + u128::from(top) / 2) / u128::from(top.max(1));
            u32::try_from(level)
                .ok()
                .and_then(|level| char::from_digit(level, 10))
                .unwrap_or('9')
        }
    }
}
