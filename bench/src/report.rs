//! Reports: one HTML file with tables and charts, which loads no other files. Pure.

use crate::measure::Outcome;
use crate::plot::{Axis, Series, bars, escaped, lines};
use std::fmt::Write;

/// Quantiles in the chart of latencies.
const QUANTILES: [f64; 10] = [0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.995, 0.999, 1.0];
const STYLE: &str = ":root{color-scheme:light dark}body{font:15px/1.5 system-ui,sans-serif;max-width:62rem;margin:2rem auto;padding:0 1rem;\
color:#1d2126;background:#fff}table{border-collapse:collapse;margin:1rem 0;display:block;overflow-x:auto}\
th,td{padding:.25rem .7rem;border-bottom:1px solid #8886;text-align:right;white-space:nowrap}th:first-child,td:first-child{text-align:left}\
@media (prefers-color-scheme:dark){body{color:#e6e8eb;background:#16191d}}";

/// A workload with its results. The first result is shkv's.
#[derive(Clone, Debug)]
pub struct WorkloadResult {
    /// A short description of the workload.
    pub name: String,
    /// Each system with its result.
    pub outcomes: Vec<(String, Outcome)>,
}

/// A table with column names and rows.
#[derive(Clone, Debug, Default)]
pub struct Table {
    headers: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table without rows.
    pub fn new(headers: &[&str]) -> Self {
        Self { headers: headers.iter().map(|header| (*header).into()).collect(), rows: Vec::new() }
    }

    /// Adds a row.
    pub fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Formats the table for a terminal, with aligned columns.
    pub fn text(&self) -> String {
        let all = || [&self.headers].into_iter().chain(&self.rows);
        let width = |at: usize| all().filter_map(|row| row.get(at)).map(|cell| cell.chars().count()).max().unwrap_or(0);
        let mut text = String::new();
        for row in all() {
            let mut line = String::new();
            for (at, cell) in row.iter().enumerate() {
                let (width, gap) = (width(at), if at == 0 { "" } else { "  " });
                let _ = if at == 0 { write!(line, "{cell:<width$}") } else { write!(line, "{gap}{cell:>width$}") };
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }

    fn html(&self) -> String {
        let row = |cells: &[String], tag: &str| {
            let cells = cells.iter().map(|cell| format!("<{tag}>{}</{tag}>", escaped(cell)));
            format!("<tr>{}</tr>", cells.collect::<String>())
        };
        let rows: String = self.rows.iter().map(|cells| row(cells, "td")).collect();
        format!("<table><thead>{}</thead><tbody>{rows}</tbody></table>", row(&self.headers, "th"))
    }
}

/// A value of a result that is shown in a chart.
type Metric = fn(&Outcome) -> f64;

/// A report that is being written.
#[derive(Debug)]
pub struct Report {
    html: String,
}

impl Report {
    /// Creates a report with a title.
    pub fn new(title: &str) -> Self {
        let title = escaped(title);
        let html = format!(
            "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" \
             content=\"width=device-width\"><title>{title}</title><style>{STYLE}</style></head><body><h1>{title}</h1>\n"
        );
        Self { html }
    }

    /// Adds a heading.
    pub fn heading(&mut self, words: &str) {
        let _ = writeln!(self.html, "<h2>{}</h2>", escaped(words));
    }

    /// Adds a paragraph.
    pub fn text(&mut self, words: &str) {
        let _ = writeln!(self.html, "<p>{}</p>", escaped(words));
    }

    /// Adds a table.
    pub fn table(&mut self, table: &Table) {
        let _ = writeln!(self.html, "{}", table.html());
    }

    /// Adds a chart, which is given as SVG.
    pub fn chart(&mut self, svg: &str) {
        let _ = writeln!(self.html, "<figure>{svg}</figure>");
    }

    /// Adds the results of workloads: a table and bar charts of all, and for each one its throughput over time and its latencies.
    pub fn results(&mut self, results: &[WorkloadResult]) {
        self.table(&table(results));
        let (names, systems) = (results.iter().map(|result| result.name.clone()).collect::<Vec<_>>(), systems(results));
        let charts: [(&str, Axis, Metric); 4] = [
            ("Throughput", Axis::log("operations/s"), Outcome::ops_per_sec),
            ("Latency, median", Axis::log("µs"), |outcome| outcome.latency_us(0.5)),
            ("Latency, 99th percentile", Axis::log("µs"), |outcome| outcome.latency_us(0.99)),
            ("Processor time of all servers", Axis::linear("µs per operation"), Outcome::server_cpu_us_per_op),
        ];
        for (title, axis, metric) in charts {
            let system_series = |system: &String| {
                let height = |result: &WorkloadResult| {
                    let found = result.outcomes.iter().find(|(name, _)| name == system);
                    (0.0, found.map_or(f64::NAN, |(_, outcome)| metric(outcome)))
                };
                Series { name: system.clone(), points: results.iter().map(height).collect() }
            };
            self.chart(&bars(title, &axis, &names, &systems.iter().map(system_series).collect::<Vec<_>>()));
        }
        for result in results {
            self.heading(&result.name);
            self.chart(&lines(
                "Throughput over time",
                &Axis::linear("s"),
                &Axis::linear("operations/s"),
                &result.series(Outcome::rates),
            ));
            let nines = |quantile: f64| if quantile >= 1.0 { 10_000.0 } else { 1.0 / (1.0 - quantile) };
            let labels = [(0.0, "0"), (0.5, "50 %"), (0.9, "90 %"), (0.99, "99 %"), (0.999, "99.9 %"), (1.0, "max")];
            let ticks = labels.map(|(quantile, label)| (nines(quantile), label.to_owned())).to_vec();
            let axis = Axis { ticks, ..Axis::log("percentile of operations") };
            let points =
                |outcome: &Outcome| QUANTILES.map(|quantile| (nines(quantile), outcome.latency_us(quantile))).to_vec();
            self.chart(&lines("Latency", &axis, &Axis::log("µs"), &result.series(points)));
        }
    }

    /// Returns the complete file.
    pub fn finish(mut self) -> String {
        self.html.push_str("</body></html>\n");
        self.html
    }
}

impl WorkloadResult {
    fn series(&self, points: impl Fn(&Outcome) -> Vec<(f64, f64)>) -> Vec<Series> {
        let one = |(name, outcome): &(String, Outcome)| Series { name: name.clone(), points: points(outcome) };
        self.outcomes.iter().map(one).collect()
    }
}

/// Returns the names of all systems without duplicates, in the order in which they occur.
fn systems(results: &[WorkloadResult]) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for (name, _) in results.iter().flat_map(|result| &result.outcomes) {
        if !all.contains(name) {
            all.push(name.clone());
        }
    }
    all
}

/// Returns a table with one row for each result. The column `ratio` is the throughput of the workload's first system divided by the row's.
pub fn table(results: &[WorkloadResult]) -> Table {
    let mut table = Table::new(&[
        "work",
        "system",
        "op/s",
        "ratio",
        "p50 µs",
        "p90 µs",
        "p99 µs",
        "p99.9 µs",
        "max µs",
        "pause p99.9 µs",
        "errors",
        "server µs/op",
        "client µs/op",
        "syncs/op",
        "wire B/op",
        "memory MiB",
        "disk MiB",
        "log MiB",
    ]);
    for result in results {
        let first = result.outcomes.first().map_or(0.0, |(_, outcome)| outcome.ops_per_sec());
        for (system, outcome) in &result.outcomes {
            let us = |quantile| format!("{:.0}", outcome.latency_us(quantile));
            let cells = [
                result.name.clone(),
                system.clone(),
                format!("{:.0}", outcome.ops_per_sec()),
                format!("{:.3}", first / outcome.ops_per_sec().max(f64::MIN_POSITIVE)),
                us(0.5),
                us(0.9),
                us(0.99),
                us(0.999),
                us(1.0),
                format!("{:.0}", outcome.pause_us(0.999)),
                outcome.errors.to_string(),
            ];
            table.row(cells.into_iter().chain(outcome.costs()).collect());
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_contains_results_and_loads_no_files() {
        let results = [WorkloadResult {
            name: "put 16 × 16".into(),
            outcomes: vec![("shkv".into(), Outcome::example(400)), ("redis://<h>".into(), Outcome::example(100))],
        }];
        let mut report = Report::new("A & B");
        report.results(&results);
        let html = report.finish();
        assert_eq!(html.matches("<svg").count(), 6, "four overview charts, and two for the workload");
        assert_eq!(html.matches("<tr>").count(), 3);
        assert!(html.contains("<td>400</td>") && html.contains("<td>4.000</td>"), "rate and ratio");
        assert!(html.contains("redis://&lt;h&gt;") && html.contains("<h1>A &amp; B</h1>"));
        for outside in ["src=", "href=", "@import", "url("] {
            assert!(!html.contains(outside), "{outside}");
        }
    }

    #[test]
    fn text_table_columns_are_aligned() {
        let mut table = Table::new(&["work", "n"]);
        table.row(vec!["a".into(), "1".into()]);
        table.row(vec!["µ longer".into(), "1000".into()]);
        assert_eq!(table.text(), "work         n\na            1\nµ longer  1000\n");
    }
}
