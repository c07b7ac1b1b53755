//! Renders metrics in Prometheus' text format. Numbers are formatted as in Go, because some scrapers compare bucket
//! bounds as strings.

use std::fmt::{self, Display, Formatter, Write};

use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};

/// The media type of Prometheus' text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

pub fn append(out: &mut String, text: impl Display) {
    write!(out, "{text}").expect("a string takes any text");
}

/// Appends a counter's value and ends its line. Most counters are zero.
pub fn append_count(out: &mut String, count: u64) {
    match count {
        0 => out.push('0'),
        _ => append(out, Number(count as f64)),
    }
    out.push('\n');
}

/// Displays metrics in the text format.
pub struct Text<'a>(pub &'a [MetricFamily]);

impl Display for Text<'_> {
    fn fmt(&self, text: &mut Formatter<'_>) -> fmt::Result {
        for family in self.0 {
            let (name, kind) = (family.name(), family.get_field_type());
            writeln!(text, "# HELP {name} {}", family.help().replace('\\', r"\\").replace('\n', r"\n"))?;
            writeln!(text, "# TYPE {name} {}", format!("{kind:?}").to_lowercase())?;
            for metric in family.get_metric() {
                let labels = Labels(metric.get_label(), None);
                match kind {
                    MetricType::COUNTER => {
                        writeln!(text, "{name}{labels} {}", Number(metric.get_counter().get_value()))?;
                    }
                    MetricType::HISTOGRAM => write_histogram(text, name, metric)?,
                    _ => writeln!(text, "{name}{labels} {}", Number(metric.get_gauge().get_value()))?,
                }
            }
        }
        Ok(())
    }
}

fn write_histogram(text: &mut Formatter<'_>, name: &str, metric: &Metric) -> fmt::Result {
    let (labels, histogram) = (metric.get_label(), metric.get_histogram());
    let count = histogram.get_sample_count();
    let buckets =
        histogram.get_bucket().iter().map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
    for (bound, count) in buckets.chain([(f64::INFINITY, count)]) {
        writeln!(text, "{name}_bucket{} {}", Labels(labels, Some(bound)), Number(count as f64))?;
    }
    let (sum, labels) = (histogram.get_sample_sum(), Labels(labels, None));
    writeln!(text, "{name}_sum{labels} {}\n{name}_count{labels} {}", Number(sum), Number(count as f64))
}

/// The labels of a sample and, for a histogram bucket, its upper bound.
struct Labels<'a>(&'a [LabelPair], Option<f64>);

impl Display for Labels<'_> {
    fn fmt(&self, text: &mut Formatter<'_>) -> fmt::Result {
        let mut before = '{';
        for label in self.0 {
            write!(text, "{before}{}=\"", label.name())?;
            for character in label.value().chars() {
                match character {
                    '\\' => text.write_str(r"\\")?,
                    '\n' => text.write_str(r"\n")?,
                    '"' => text.write_str("\\\"")?,
                    other => text.write_char(other)?,
                }
            }
            text.write_char('"')?;
            before = ',';
        }
        match self.1 {
            Some(bound) => write!(text, "{before}le=\"{}\"}}", Number(bound)),
            None if self.0.is_empty() => Ok(()),
            None => text.write_char('}'),
        }
    }
}

/// Displays a number in the shortest form that parses back to the same value, like Go's `strconv.FormatFloat(f, 'g',
/// -1, 64)`. Magnitudes below 0.0001, or of a million and above, use an exponent.
struct Number(f64);

impl Display for Number {
    fn fmt(&self, text: &mut Formatter<'_>) -> fmt::Result {
        let Self(value) = *self;
        if value.is_infinite() {
            return text.write_str(if value > 0.0 { "+Inf" } else { "-Inf" });
        }
        if value == 0.0 || value.is_nan() || (1e-4..1e6).contains(&value.abs()) {
            return write!(text, "{value}");
        }
        let scientific = format!("{value:e}");
        let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
        let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |exponent| ('-', exponent));
        write!(text, "{digits}e{sign}{exponent:0>2}")
    }
}

#[cfg(test)]
mod tests {
    use prometheus::core::Collector;
    use prometheus::{CounterVec, Histogram, HistogramOpts, Opts};

    use super::*;

    #[test]
    fn numbers_are_written_as_in_go() {
        let numbers = [
            (0.0, "0"),
            (1.0, "1"),
            (-1.5, "-1.5"),
            (0.1 + 0.2, "0.30000000000000004"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (5.6959e-5, "5.6959e-05"),
            (999_999.0, "999999"),
            (999_999.5, "999999.5"),
            (1_000_000.0, "1e+06"),
            (1_048_576.0, "1.048576e+06"),
            (-2_147_483_648.0, "-2.147483648e+09"),
            (f64::MAX, "1.7976931348623157e+308"),
            (f64::MIN_POSITIVE, "2.2250738585072014e-308"),
            (f64::NAN, "NaN"),
            (f64::INFINITY, "+Inf"),
            (f64::NEG_INFINITY, "-Inf"),
        ];
        for (number, text) in numbers {
            assert_eq!(Number(number).to_string(), text);
        }
    }

    #[test]
    fn labels_and_help_stay_in_their_line() {
        let options = Opts::new("calls_total", "Calls\nof \\ \"any\" kind");
        let calls = CounterVec::new(options, &["from", "to"]).expect("valid names");
        calls.with_label_values(&["a\"b\\c\nd", "e"]).inc();
        let sizes = Histogram::with_opts(HistogramOpts::new("sizes", "Sizes").buckets(vec![0.5, 2e6]));
        let sizes = sizes.expect("a valid name");
        sizes.observe(1.0);
        sizes.observe(3e6);
        let text = Text(&[calls.collect(), sizes.collect()].concat()).to_string();
        let expected = r#"# HELP calls_total Calls\nof \\ "any" kind
# TYPE calls_total counter
calls_total{from="a\"b\\c\nd",to="e"} 1
# HELP sizes Sizes
# TYPE sizes histogram
sizes_bucket{le="0.5"} 0
sizes_bucket{le="2e+06"} 1
sizes_bucket{le="+Inf"} 2
sizes_sum 3.000001e+06
sizes_count 2
"#;
        assert_eq!(text, expected);
    }
}
