//! The final report and the progress bar of a benchmark.

use std::{
    io::IsTerminal as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Map, Value, json};

use crate::{
    Failure, Result,
    client::{print, print_json},
};

/// The measurements of one client, or of all clients.
pub(super) struct Report {
    /// Latencies in microseconds, with three significant digits, up to one minute.
    latencies: Histogram<u64>,
    failed: u64,
    last_error: Option<String>,
}

impl Report {
    pub(super) fn new() -> Result<Self> {
        let latencies = Histogram::new_with_bounds(1, 60_000_000, 3);
        let latencies = latencies.map_err(|error| Failure::new(error.to_string()))?;
        Ok(Self { latencies, failed: 0, last_error: None })
    }

    pub(super) fn took(&mut self, latency: Duration) {
        self.latencies.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
    }

    pub(super) fn failed(&mut self, error: String) {
        self.failed += 1;
        self.last_error = Some(error);
    }

    /// Merges another report into this one.
    pub(super) fn add(&mut self, other: Self) -> Result {
        self.latencies.add(&other.latencies).map_err(|error| Failure::new(error.to_string()))?;
        self.failed += other.failed;
        self.last_error = other.last_error.or(self.last_error.take());
        Ok(())
    }

    /// Prints the results. `what` names the operation, and `details` holds the run's parameters.
    pub(super) fn print(
        &self,
        json: bool,
        what: &str,
        took: Duration,
        details: Map<String, Value>,
    ) -> Result {
        let seconds = took.as_secs_f64();
        let count = self.latencies.len();
        let rate = count as f64 / seconds;
        let ms = |micros: u64| micros as f64 / 1000.0;
        let [p50, p90, p99, p999] = [0.5, 0.9, 0.99, 0.999].map(|q| ms(self.latencies.value_at_quantile(q)));
        let max = ms(self.latencies.max());
        if json {
            let mut all = details;
            all.extend([
                ("seconds".to_owned(), json!(seconds)),
                (what.to_owned(), count.into()),
                ("failed".to_owned(), self.failed.into()),
                ("last_error".to_owned(), json!(self.last_error)),
                (format!("{what}_per_second"), json!(rate)),
                (
                    "latency_ms".to_owned(),
                    json!({ "p50": p50, "p90": p90, "p99": p99, "p99.9": p999, "max": max }),
                ),
            ]);
            print_json(&all.into())?;
        } else {
            let how: Vec<String> =
                details.iter().map(|(name, value)| format!("{} {value}", name.replace('_', " "))).collect();
            let text = format!(
                "{count} {what} in {seconds:.2} s ({})\n{rate:.0} {what}/s\n\
                 latency: p50 {p50:.2} ms, p90 {p90:.2} ms, p99 {p99:.2} ms, p99.9 {p999:.2} ms, max {max:.2} ms\n{}",
                how.join(", "),
                bars(&self.latencies)
            );
            print(text.as_bytes())?;
        }
        match &self.last_error {
            Some(last) => Err(Failure::new(format!("{} {what} failed; last error: {last}", self.failed))),
            None => Ok(()),
        }
    }
}

/// Draws a latency histogram whose buckets double in width.
fn bars(latencies: &Histogram<u64>) -> String {
    const WIDTH: u64 = 50;
    let steps: Vec<_> = latencies.iter_log(125, 2.0).collect();
    let most = steps.iter().map(hdrhistogram::iterators::IterationValue::count_since_last_iteration).max();
    let most = most.unwrap_or(0).max(1);
    let used = steps.iter().skip_while(|step| step.count_since_last_iteration() == 0);
    let line = |step: &hdrhistogram::iterators::IterationValue<u64>| {
        let count = step.count_since_last_iteration();
        let bar = "#".repeat(usize::try_from((count * WIDTH).div_ceil(most)).unwrap_or(0));
        let upto = (step.value_iterated_to() + 1) as f64 / 1000.0;
        format!("  < {upto:9.3} ms {count:9} {bar}").trim_end().to_owned() + "\n"
    };
    used.map(line).collect()
}

/// A progress bar on stderr, if that is a terminal. It is cleared on drop.
pub(super) struct Progress {
    bar: ProgressBar,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.task.abort();
        self.bar.finish_and_clear();
    }
}

impl Progress {
    /// Shows the progress of the run and the rate at which `done` increases.
    pub(super) fn show(total: Option<u64>, deadline: Option<Instant>, done: Arc<AtomicU64>) -> Option<Self> {
        if !std::io::stderr().is_terminal() {
            return None;
        }
        let started = Instant::now();
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let length = total.or(deadline.map(|deadline| millis(deadline - started)))?;
        let bar = ProgressBar::new(length);
        if let Ok(style) = ProgressStyle::with_template("{wide_bar} {percent}% {msg}") {
            bar.set_style(style);
        }
        let shown = bar.clone();
        let task = tokio::spawn(async move {
            let (mut before, mut ticks) = (0, tokio::time::interval(Duration::from_millis(250)));
            loop {
                ticks.tick().await;
                let now = done.load(Relaxed);
                shown.set_message(format!("{}/s", (now - before) * 4));
                before = now;
                shown.set_position(if total.is_some() { now } else { millis(started.elapsed()) });
            }
        });
        Some(Self { bar, task })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_bucket_has_the_longest_bar() {
        let mut report = Report::new().unwrap();
        for millis in [1, 3, 3, 3, 3, 100] {
            report.took(Duration::from_millis(millis));
        }
        let text = bars(&report.latencies);
        let lines: Vec<_> = text.lines().collect();
        let widths: Vec<_> = lines.iter().map(|line| line.matches('#').count()).collect();
        assert_eq!(widths.iter().max(), Some(&50));
        assert_eq!((widths.first(), widths.last()), (Some(&13), Some(&13)), "{text}");
        assert_eq!(bars(&Report::new().unwrap().latencies), "");
    }
}
