//! Passes metrics to Prometheus' encoder. The host's parts keep their own values, so there is no registry, and nothing
//! is stored for a machine. Each metric is encoded at once, so a page of many machines takes little more memory than
//! its text.

use prometheus::{
    TextEncoder,
    core::Number,
    proto::{self, Gauge, LabelPair, Metric, MetricFamily, MetricType},
};

use super::{histogram::Histogram, meters::Counter};

/// The labels of a sample.
pub type Labels = Vec<LabelPair>;

/// A metric without labels: its name after `telegraft_`, its help text, and its value.
pub type Row = (&'static str, &'static str, u64);

/// A page of metrics, in the text format.
#[derive(Default)]
pub struct Page(pub String);

/// Labels from their names and values. They keep this order.
pub fn labels(pairs: &[(&str, &str)]) -> Labels {
    let label = |&(name, value): &(&str, &str)| {
        let mut label = LabelPair::default();
        label.set_name(name.to_owned());
        label.set_value(value.to_owned());
        label
    };
    pairs.iter().map(label).collect()
}

impl Page {
    /// Adds a metric without labels, by its whole name. It is a counter if its name ends with `_total`, otherwise a
    /// gauge.
    pub fn add_metric(&mut self, name: &str, help: &str, value: impl Number) {
        self.add_labeled_metric(name, help, [(Labels::new(), value)]);
    }

    /// Adds [one](Self::add_metric) metric for each row, with `telegraft_` before its name.
    pub fn add_rows(&mut self, rows: impl IntoIterator<Item = Row>) {
        for (name, help, value) in rows {
            self.add_metric(&format!("telegraft_{name}"), help, value);
        }
    }

    /// Like [`Self::add_rows`], with names that lack `_total`.
    pub fn add_counters<'c>(&mut self, all: impl IntoIterator<Item = (&'c str, &'c str, &'c Counter)>) {
        for (name, help, counter) in all {
            self.add_metric(&format!("telegraft_{name}_total"), help, counter.get());
        }
    }

    /// Like [`Self::add_metric`], with a value for each set of labels.
    pub fn add_labeled_metric(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels, impl Number)>,
    ) {
        let kind = if name.ends_with("_total") { MetricType::COUNTER } else { MetricType::GAUGE };
        let samples = values.into_iter().map(|(labels, value)| {
            // The encoder takes the one that fits the kind.
            let mut counter = proto::Counter::default();
            let mut gauge = Gauge::default();
            counter.set_value(value.into_f64());
            gauge.set_value(value.into_f64());
            let mut metric = Metric::from_gauge(gauge);
            metric.set_counter(counter);
            (labels, metric)
        });
        self.add_family(name, help, kind, samples);
    }

    /// Adds a histogram for each set of labels.
    pub fn add_histograms<'h>(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (Labels, &'h Histogram)>,
    ) {
        self.add_family(
            name,
            help,
            MetricType::HISTOGRAM,
            all.into_iter().map(|(labels, times)| (labels, times.metric())),
        );
    }

    /// Appends one metric with its help text and all its samples, in Prometheus's text format. A metric without samples
    /// is left out.
    fn add_family(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        samples: impl Iterator<Item = (Labels, Metric)>,
    ) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        for (labels, mut metric) in samples {
            metric.set_label(labels);
            family.mut_metric().push(metric);
        }
        // This fails only for a metric without samples, which is left out.
        let _ = TextEncoder.encode_utf8(&[family], &mut self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_metric_without_samples_is_left_out_and_a_bucket_includes_its_bound() {
        let mut page = Page::default();
        let times = Histogram::default();
        times.record(Duration::from_micros(100));
        page.add_histograms("none", "None.", []);
        page.add_labeled_metric("a_total", "A.", [(labels(&[("z", "\""), ("b", "")]), 1_u64 << 40)]);
        page.add_histograms("b", "B.", [(Labels::new(), &times)]);
        let head = "# HELP a_total A.\n# TYPE a_total counter\na_total{z=\"\\\"\",b=\"\"} 1099511627776\n\
                    # HELP b B.\n# TYPE b histogram\nb_bucket{le=\"0.0001\"} 1\n";
        assert!(page.0.starts_with(head), "{}", page.0);
    }
}
