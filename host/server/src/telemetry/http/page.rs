//! Writes metrics in Prometheus' text format 0.0.4.

use std::fmt::{Display, Write as _};

use crate::telemetry::histogram::{BOUNDS_US, Histogram};

/// A page of metrics.
pub struct Page<'a>(pub &'a mut String);

/// Labels as they stand between the braces.
pub fn labels(pairs: &[(&str, &str)]) -> String {
    let escaped = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect::<Vec<_>>().join(",")
}

/// Microseconds as seconds.
pub fn seconds(time_us: u64) -> f64 {
    time_us as f64 / 1e6
}

impl Page<'_> {
    /// Writes a metric without labels. It is a counter if its name ends with `_total`, otherwise a gauge.
    pub fn one(&mut self, name: &str, help: &str, value: impl Display) {
        self.many(name, help, [(String::new(), value)]);
    }

    /// Like [`Self::one`], with a value for each set of [`labels`].
    pub fn many(&mut self, name: &str, help: &str, values: impl IntoIterator<Item = (String, impl Display)>) {
        self.head(name, help, if name.ends_with("_total") { "counter" } else { "gauge" });
        values.into_iter().for_each(|(labels, value)| self.sample(name, "", &labels, value));
    }

    /// Writes a histogram for each set of [`labels`].
    pub fn histograms<'h>(&mut self, name: &str, help: &str, all: impl IntoIterator<Item = (String, &'h Histogram)>) {
        self.head(name, help, "histogram");
        for (labels, histogram) in all {
            let bounds = BOUNDS_US.iter().map(|bound| seconds(*bound).to_string()).chain(["+Inf".to_owned()]);
            let (comma, mut count) = (if labels.is_empty() { "" } else { "," }, 0);
            for (bound, below) in bounds.zip(histogram.cumulative()) {
                self.sample(name, "_bucket", &format!("{labels}{comma}le=\"{bound}\""), below);
                count = below;
            }
            self.sample(name, "_sum", &labels, seconds(histogram.sum_us()));
            self.sample(name, "_count", &labels, count);
        }
    }

    fn head(&mut self, name: &str, help: &str, kind: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn sample(&mut self, name: &str, suffix: &str, labels: &str, value: impl Display) {
        let _ = match labels {
            "" => writeln!(self.0, "{name}{suffix} {value}"),
            _ => writeln!(self.0, "{name}{suffix}{{{labels}}} {value}"),
        };
    }
}
