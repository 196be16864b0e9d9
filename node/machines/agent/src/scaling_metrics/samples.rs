//! Parses one metric from the Prometheus text format. No IO.

use smartnode_settings::limits::{METRICS_BYTES_MAX, METRICS_LINE_BYTES_MAX};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SampleError {
    #[error("metrics response exceeds the limit of {METRICS_BYTES_MAX} bytes")]
    ResponseTooLong,
    #[error("metrics line exceeds the limit of {METRICS_LINE_BYTES_MAX} bytes")]
    LineTooLong,
    #[error("metric {metric} is not a finite number")]
    NotFinite { metric: String },
    #[error("metric {metric} not found")]
    Missing { metric: String },
}

/// Sums all samples of one metric in a streamed response.
#[derive(Debug)]
pub(crate) struct MetricParser<'a> {
    name: &'a str,
    sum: Option<f64>,
    partial_line: Vec<u8>,
    total_bytes: usize,
}

impl<'a> MetricParser<'a> {
    pub(crate) fn new(name: &'a str) -> Self {
        MetricParser { name, sum: None, partial_line: Vec::new(), total_bytes: 0 }
    }

    /// Parses the next chunk. Fails if the response or a line is too long.
    pub(crate) fn feed(&mut self, chunk: &[u8]) -> Result<(), SampleError> {
        self.total_bytes += chunk.len();
        if self.total_bytes > METRICS_BYTES_MAX {
            return Err(SampleError::ResponseTooLong);
        }
        let mut lines = chunk.split(|byte| *byte == b'\n');
        self.partial_line.extend_from_slice(lines.next().unwrap_or_default());
        for next in lines {
            self.end_line();
            self.partial_line.extend_from_slice(next);
        }
        match self.partial_line.len() > METRICS_LINE_BYTES_MAX {
            true => Err(SampleError::LineTooLong),
            false => Ok(()),
        }
    }

    fn end_line(&mut self) {
        if let Some(value) = parse_sample(&self.partial_line, self.name) {
            *self.sum.get_or_insert(0.0) += value;
        }
        self.partial_line.clear();
    }

    /// Returns the sum in thousandths. Fails if the metric is missing or not finite.
    pub(crate) fn finish(mut self) -> Result<u64, SampleError> {
        self.end_line();
        match self.sum {
            // The cast clamps a negative sum to 0, which means no load.
            Some(sum) if sum.is_finite() => Ok((sum * 1_000.0).round() as u64),
            Some(_) => Err(SampleError::NotFinite { metric: self.name.to_owned() }),
            None => Err(SampleError::Missing { metric: self.name.to_owned() }),
        }
    }
}

/// Returns the value if `line` is a sample of the metric `name`: `name{label="text",...} value [time]`. An invalid
/// value yields NaN.
fn parse_sample(line: &[u8], name: &str) -> Option<f64> {
    let rest = String::from_utf8_lossy(line.trim_ascii_start().strip_prefix(name.as_bytes())?);
    if !rest.starts_with(['{', ' ', '\t']) {
        return None;
    }
    let value = match rest.trim_start().strip_prefix('{') {
        Some(labels) => after_labels(labels),
        None => &rest[..],
    };
    Some(value.split_whitespace().next().and_then(|value| value.parse().ok()).unwrap_or(f64::NAN))
}

/// The text after the labels, whose values may contain braces and escaped quotes.
fn after_labels(labels: &str) -> &str {
    let (mut quoted, mut escaped) = (false, false);
    let end = labels.bytes().position(|byte| {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => quoted = !quoted,
            _ => return byte == b'}' && !quoted,
        }
        false
    });
    end.map_or("", |end| &labels[end + 1..])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn sum(page: &str) -> Result<u64, String> {
        let mut samples = MetricParser::new("queue_length");
        samples.feed(page.as_bytes()).and_then(|()| samples.finish()).map_err(|error| error.to_string())
    }

    #[test]
    fn samples_of_one_name_are_added_up() {
        let page = "# HELP queue_length Jobs that wait.\n# TYPE queue_length gauge\n\
            queue_length{queue=\"mail\"} 40 1700000000000\r\n\
            queue_length { queue=\"a } \\\" b\", at=\"\\\\\" }\t2.5e0\n\
            queue_length_max 900\nmax_queue_length 900\nother{of=\"queue_length 900\"} 900\n\
            queue_length 1";
        assert_eq!(sum(page), Ok(43_500));
        assert_eq!(sum("queue_length -7\n"), Ok(0));
    }

    #[test]
    fn missing_or_invalid_values_are_errors() {
        for (page, why) in [
            ("", "metric queue_length not found"),
            ("queue_length_max 1", "metric queue_length not found"),
            ("queue_length 1\nqueue_length NaN", "metric queue_length is not a finite number"),
            ("queue_length +Inf", "metric queue_length is not a finite number"),
            ("queue_length{a=\"} 1", "metric queue_length is not a finite number"),
            ("queue_length many", "metric queue_length is not a finite number"),
        ] {
            assert_eq!(sum(page), Err(why.to_owned()), "{page}");
        }
        assert!(sum(&"a 1\n".repeat(METRICS_BYTES_MAX)).unwrap_err().contains("response exceeds the limit"));
        assert!(sum(&"a".repeat(METRICS_LINE_BYTES_MAX + 1)).unwrap_err().contains("line exceeds the limit"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_labels_and_any_parts_give_the_same_sum(
            samples in proptest::collection::vec((".{0,12}", 0u64..1_000_000), 1..9),
            at in any::<prop::sample::Index>(),
        ) {
            let mut page = String::new();
            for (label, value) in &samples {
                let label = label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
                page.push_str(&format!("queue_length{{of=\"{label}\"}} {value}\nqueue_length_{{of=\"{label}\"}} 7\n"));
            }
            let (first, second) = page.as_bytes().split_at(at.index(page.len()));
            let mut sum = MetricParser::new("queue_length");
            prop_assert!(sum.feed(first).is_ok() && sum.feed(second).is_ok());
            prop_assert_eq!(sum.finish(), Ok(samples.iter().map(|(_, value)| value * 1_000).sum::<u64>()));
        }

        #[test]
        fn parsing_never_panics(page in "(queue_length|[ {}\"\\\\=\n1]|.){0,40}") {
            let _ = sum(&page);
        }
    }
}
