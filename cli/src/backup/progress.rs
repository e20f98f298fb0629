//! Shows how far the next moment of a backup is: as a bar on a terminal, and otherwise as a line every few seconds.

#![expect(clippy::disallowed_methods, reason = "starts tasks and timers: for reports")]

use crate::args::Output;
use crate::terminal::{log, sizes};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use serde_json::json;
use shkv_client::copying::Page;
use shkv_net::task::boxed;
use std::io::{IsTerminal, stderr};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

const REDRAW_EVERY: Duration = Duration::from_millis(200);
const LINE_EVERY: Duration = Duration::from_secs(10);

/// What was copied for the next moment.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<Counts>>);

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    rows: u64,
    bytes: u64,
}

impl Progress {
    pub fn add_page(&self, page: &Page) {
        let mut counts = self.0.lock();
        counts.rows += page.head.rows.len() as u64;
        counts.bytes += (page.values.len() + page.head.rows.iter().map(|row| row.key.len()).sum::<usize>()) as u64;
    }

    /// Starts from zero, and reports until the result is dropped. The cluster has about `rows_total` rows.
    pub fn report(&self, output: Output, rows_total: u64) -> AbortOnDropHandle<()> {
        *self.0.lock() = Counts::default();
        let counts = self.0.clone();
        let style =
            ProgressStyle::with_template("{msg}").ok().filter(|_| output == Output::Text && stderr().is_terminal());
        let bar = style.map(|style| ProgressBar::no_length().with_style(style));
        AbortOnDropHandle::new(tokio::spawn(boxed(async move {
            loop {
                tokio::time::sleep(if bar.is_some() { REDRAW_EVERY } else { LINE_EVERY }).await;
                let Counts { rows, bytes } = *counts.lock();
                let text = format!("{rows} rows copied, {}; the cluster has about {rows_total}", sizes::show(bytes));
                match (&bar, output) {
                    (Some(bar), _) => bar.set_message(text),
                    (None, Output::Text) => log::write_line(&format!("shkv: {text}")),
                    (None, Output::Json | Output::Jsonl) => {
                        log::write_line(
                            &json!({"progress": {"rows": rows, "of_rows": rows_total, "bytes": bytes}}).to_string(),
                        );
                    }
                }
            }
        })))
    }
}
