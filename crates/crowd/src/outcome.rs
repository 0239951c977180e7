//! The results of runs, and their table.

use lab::report::median;
use lab::table::{Align, Table};

/// The results of one run.
#[derive(Debug, Default)]
pub struct Outcome {
    figures: Vec<(String, f64)>,
    /// Controls that have failed, and the error that ended the run early.
    pub failures: Vec<String>,
    /// Set if the peers answered late. Then the times do not describe the router alone.
    pub late: Option<String>,
}

impl Outcome {
    /// Adds a row to the table, and shows it as progress.
    pub fn note(&mut self, row: &str, value: f64) {
        eprintln!("  {row} = {}", number(Some(value)));
        self.figures.push((row.to_owned(), value));
    }

    /// The value in the row with this title.
    pub fn figure(&self, title: &str) -> Option<f64> {
        let mut figures = self.figures.iter();
        figures.find_map(|(row, value)| (row == title).then_some(*value))
    }
}

/// Shows the medians of each router's runs, and the ratio if there are two routers.
pub(crate) fn table(title: &str, routers: &[Vec<Outcome>]) -> String {
    let mut rows: Vec<&str> = Vec::new();
    for run in routers.iter().flatten() {
        // A row that earlier runs lack follows its predecessor.
        let mut next = 0;
        for (row, _) in &run.figures {
            match rows.iter().position(|known| known == row) {
                Some(at) => next = at,
                None => rows.insert(next, row),
            }
            next += 1;
        }
    }
    let columns = 2 * routers.len();
    let mut table = Table::new(&[Align::Left, Align::Right, Align::Right, Align::Right][..columns]);
    table.row([title, "weft", "beside", "ratio"].into_iter().take(columns));
    for row in rows {
        let of =
            |runs: &Vec<Outcome>| median(runs.iter().filter_map(|it| it.figure(row)).collect());
        let mut values: Vec<_> = routers.iter().map(of).collect();
        if let [first, second] = values[..] {
            values.push(first.zip(second).map(|(first, second)| first / second));
        }
        table.row(
            [row.to_owned()]
                .into_iter()
                .chain(values.into_iter().map(number)),
        );
    }
    table.render(0)
}

fn number(value: Option<f64>) -> String {
    match value.filter(|value| value.is_finite()) {
        None => "-".to_owned(),
        Some(value) if value.abs() >= 100.0 || value.fract() == 0.0 => format!("{value:.0}"),
        Some(value) if value.abs() >= 10.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.2}"),
    }
}
