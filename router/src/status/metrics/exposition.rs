//! Prometheus' text format, version 0.0.4, and OpenMetrics 1.0.
//!
//! They differ in the names of counters: OpenMetrics leaves out `_total` in the lines that describe
//! them.

use std::fmt::{Display, Write as _};

use axum::http::{HeaderMap, header};
use hostnet::errors::ResultExt as _;

/// The formats of metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Prometheus' text format, which every client understands.
    Text,
    /// OpenMetrics.
    OpenMetrics,
}

impl Format {
    /// OpenMetrics if the client accepts it.
    pub(super) fn requested(headers: &HeaderMap) -> Self {
        let values = headers.get_all(header::ACCEPT).into_iter();
        let values = values.filter_map(|value| value.to_str().ok());
        let mut types = values.flat_map(|value| value.split(','));
        let accepted = types.any(|one| {
            let mut parts = one.split(';').map(str::trim);
            let name = parts.next().unwrap_or_default();
            // A quality of 0 refuses the type (RFC 9110 §12.4.2).
            let refused = |part: &str| {
                let quality = part.strip_prefix("q=").map(str::parse);
                quality == Some(Ok(0.0))
            };
            name.eq_ignore_ascii_case("application/openmetrics-text") && !parts.any(refused)
        });
        if accepted {
            Self::OpenMetrics
        } else {
            Self::Text
        }
    }

    /// The value of `Content-Type`.
    pub(super) const fn content_type(self) -> &'static str {
        match self {
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// The labels of a sample: names and values.
pub(super) type Labels<'a> = Vec<(&'static str, &'a str)>;

/// Metrics as text.
#[derive(Debug)]
pub(super) struct Exposition {
    format: Format,
    text: String,
}

impl Exposition {
    pub(super) const fn new(format: Format) -> Self {
        Self {
            format,
            text: String::new(),
        }
    }

    /// Adds a value that can fall.
    pub(super) fn gauge<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels<'a>, V)>,
    ) {
        self.describe(name, "gauge", help);
        self.samples(name, samples);
    }

    /// Adds a total that only grows. `name` is without `_total`.
    pub(super) fn counter<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels<'a>, V)>,
    ) {
        let total = format!("{name}_total");
        let described = match self.format {
            Format::Text => &total,
            Format::OpenMetrics => name,
        };
        self.describe(described, "counter", help);
        self.samples(&total, samples);
    }

    /// The finished text.
    pub(super) fn finish(mut self) -> String {
        if self.format == Format::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }

    fn describe(&mut self, name: &str, kind: &str, help: &str) {
        writeln!(
            self.text,
            "# HELP weft_{name} {help}\n# TYPE weft_{name} {kind}"
        )
        .ignore("writing to a String does not fail");
    }

    fn samples<'a, V: Display>(
        &mut self,
        name: &str,
        samples: impl IntoIterator<Item = (Labels<'a>, V)>,
    ) {
        for (labels, value) in samples {
            let labels: Vec<_> = labels
                .iter()
                .map(|(label, value)| format!("{label}=\"{}\"", escape(value)))
                .collect();
            let labels = match labels.is_empty() {
                true => String::new(),
                false => format!("{{{}}}", labels.join(",")),
            };
            writeln!(self.text, "weft_{name}{labels} {value}")
                .ignore("writing to a String does not fail");
        }
    }
}

fn escape(value: &str) -> String {
    value
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats() {
        let write = |format| {
            let mut out = Exposition::new(format);
            out.gauge("ready", "Whether it works", [(Labels::new(), 1)]);
            let labels = vec![("peer", "a\"\\\n"), ("direction", "tx")];
            out.counter("frames", "Frames", [(labels, 2)]);
            out.finish()
        };
        let text = "# HELP weft_ready Whether it works
# TYPE weft_ready gauge
weft_ready 1
# HELP weft_frames_total Frames
# TYPE weft_frames_total counter
weft_frames_total{peer=\"a\\\"\\\\\\n\",direction=\"tx\"} 2
";
        assert_eq!(write(Format::Text), text);
        let openmetrics = text
            .replace("HELP weft_frames_total", "HELP weft_frames")
            .replace("TYPE weft_frames_total", "TYPE weft_frames");
        assert_eq!(write(Format::OpenMetrics), openmetrics + "# EOF\n");
    }

    #[test]
    fn client_selects_the_format() {
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,\
                          application/openmetrics-text;version=0.0.1;q=0.4,\
                          text/plain;version=0.0.4;q=0.3,*/*;q=0.2";
        for (accept, format) in [
            (Some(prometheus), Format::OpenMetrics),
            (
                Some("text/plain, Application/OpenMetrics-Text"),
                Format::OpenMetrics,
            ),
            (
                Some("application/openmetrics-text; q=0.0, text/plain"),
                Format::Text,
            ),
            (Some("text/plain;version=0.0.4"), Format::Text),
            (Some("*/*"), Format::Text),
            (None, Format::Text),
        ] {
            let headers = accept.map(|accept| (header::ACCEPT, accept.parse().unwrap()));
            assert_eq!(
                Format::requested(&headers.into_iter().collect()),
                format,
                "{accept:?}"
            );
        }
    }
}
