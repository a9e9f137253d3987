//! What a node writes about itself.

use std::{fmt::Debug, io};

use clap::ValueEnum;
use tracing::field::{Field, Visit};
use tracing_subscriber::{
    EnvFilter, Layer as _, Registry,
    field::{RecordFields, VisitOutput as _},
    fmt::{
        self, FormatFields,
        format::{DefaultVisitor, Writer},
    },
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

use super::otel::Otel;
use crate::{
    cli::{Failure, Result, escape::escape},
    input,
};

/// How log lines look.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum LogFormat {
    /// For people
    #[default]
    Text,
    /// For programs: one object a line
    Json,
}

/// Logs to stderr from now on: what `RUST_LOG` asks for, or else everything from `info` up. Spans go to `otel` as well,
/// whatever is logged.
///
/// # Errors
/// If `RUST_LOG` can't be read.
pub(crate) fn start(format: LogFormat, otel: Option<&Otel>) -> Result {
    let wanted = std::env::var("RUST_LOG").unwrap_or_default();
    let directives: Vec<&str> = wanted.split(',').map(input::trim).collect();
    let filter =
        EnvFilter::try_new(if directives == [""] { "info".to_owned() } else { directives.join(",") })
            .map_err(|error| Failure::new(format!("RUST_LOG=\"{wanted}\": {error}")))?;
    // Whoever reads stderr may be gone, which must not end a node: nothing is said about it there.
    let layer = fmt::layer::<Registry>().with_writer(io::stderr).log_internal_errors(false);
    let lines = match format {
        LogFormat::Text => {
            let ansi = io::IsTerminal::is_terminal(&io::stderr());
            layer.fmt_fields(EscapedFields).with_target(false).with_ansi(ansi).boxed()
        }
        LogFormat::Json => layer.json().flatten_event(true).boxed(),
    };
    // The filter is that of the lines alone.
    let mut layers = vec![lines.with_filter(filter).boxed()];
    layers.extend(otel.map(Otel::layer));
    tracing_subscriber::registry().with(layers).init();
    Ok(())
}

/// The default text format with every value escaped, because values can come from clients and peers.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut visitor = EscapingVisitor(DefaultVisitor::new(writer, true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

struct EscapingVisitor<'w>(DefaultVisitor<'w>);

impl Visit for EscapingVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.record_debug(field, &format_args!("{}", escape(format!("{value:?}"))));
    }
}
