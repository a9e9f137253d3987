//! Exports spans to an OpenTelemetry collector.
//!
//! The spans come from [`quorate_runtime_tokio::trace`] and the services, regardless of the log filter. The
//! spans of one request form a single trace across all nodes, which the client may have started.

#[cfg(feature = "otel")]
pub(super) use export::Otel;
#[cfg(not(feature = "otel"))]
pub(super) use none::Otel;

#[cfg(feature = "otel")]
mod export {
    use std::{
        num::{NonZeroU64, NonZeroU128},
        time::Duration,
    };

    use opentelemetry::{
        Context, KeyValue,
        trace::{
            SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState, TracerProvider as _,
        },
    };
    use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
    use opentelemetry_sdk::{
        Resource,
        trace::{Sampler, SdkTracerProvider},
    };
    use quorate_runtime_tokio::trace::{self, Propagator, TARGET, TraceContext};
    use tracing::{Level, Span, Subscriber};
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;
    use tracing_subscriber::{Layer, filter::Targets, registry::LookupSpan};

    use crate::{Failure, Result};

    /// How long a stopping node waits to flush its spans. Short enough that a graceful shutdown finishes
    /// before the supervisor's timeout.
    const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

    /// The span exporter.
    #[derive(Debug)]
    pub(crate) struct Otel {
        provider: SdkTracerProvider,
    }

    impl Otel {
        /// Creates an exporter for the node named `instance` that sends to `endpoint` (OTLP over gRPC).
        ///
        /// # Errors
        /// If `endpoint` is not a URL.
        pub(crate) fn new(endpoint: &str, instance: String) -> Result<Self> {
            let exporter = SpanExporter::builder()
                .with_tonic()
                .with_endpoint(quorate_coord_api::support::input::url(endpoint))
                .build();
            let exporter =
                exporter.map_err(|error| Failure::new(format!("--otlp \"{endpoint}\": {error}")))?;
            let resource = Resource::builder()
                .with_service_name("quorate")
                .with_attributes([
                    KeyValue::new("service.instance.id", instance),
                    KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
                ])
                .build();
            let provider = SdkTracerProvider::builder()
                .with_batch_exporter(exporter)
                // A trace started by a client follows the client's sampling decision.
                .with_sampler(Sampler::ParentBased(Box::new(Sampler::AlwaysOn)))
                .with_resource(resource)
                .build();
            trace::set_propagator(Contexts).map_err(|error| Failure::new(error.to_string()))?;
            Ok(Self { provider })
        }

        /// Returns the layer that feeds spans to the exporter.
        pub(crate) fn layer<S>(&self) -> Box<dyn Layer<S> + Send + Sync>
        where
            S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
        {
            let wanted = Targets::new().with_target(TARGET, Level::DEBUG);
            let tracer = self.provider.tracer("quorate");
            tracing_opentelemetry::layer().with_tracer(tracer).with_filter(wanted).boxed()
        }

        /// Flushes pending spans, with a short timeout.
        pub(crate) async fn end(self) {
            let end = move || self.provider.shutdown_with_timeout(FLUSH_TIMEOUT);
            let ended = tokio::task::spawn_blocking(end).await;
            if let Ok(Err(error)) = ended {
                tracing::warn!(%error, "failed to flush spans");
            }
        }
    }

    /// Converts between OpenTelemetry's and the runtime's trace contexts.
    #[derive(Debug)]
    struct Contexts;

    impl Propagator for Contexts {
        fn context(&self, span: &Span) -> Option<TraceContext> {
            let context = span.context();
            let inner = context.span().span_context().clone();
            let trace = NonZeroU128::new(u128::from_be_bytes(inner.trace_id().to_bytes()))?;
            let span = NonZeroU64::new(u64::from_be_bytes(inner.span_id().to_bytes()))?;
            Some(TraceContext::new(trace::TraceId(trace), span, inner.is_sampled()))
        }

        fn adopt(&self, span: &Span, parent: TraceContext) {
            let flags = if parent.sampled() { TraceFlags::SAMPLED } else { TraceFlags::default() };
            let parent = SpanContext::new(
                TraceId::from_bytes(parent.trace_id().0.get().to_be_bytes()),
                SpanId::from_bytes(parent.span_id().get().to_be_bytes()),
                flags,
                true,
                TraceState::NONE,
            );
            // This fails only for a span that OpenTelemetry does not track, which needs no parent.
            let _unseen = span.set_parent(Context::new().with_remote_span_context(parent));
        }
    }
}

#[cfg(not(feature = "otel"))]
mod none {
    use tracing::Subscriber;
    use tracing_subscriber::{Layer, layer::Identity};

    use crate::{Failure, Result};

    /// Placeholder for builds without the `otel` feature.
    #[derive(Debug)]
    pub(crate) enum Otel {}

    impl Otel {
        /// Reports that the feature is missing.
        ///
        /// # Errors
        /// Always.
        pub(crate) fn new(_endpoint: &str, _instance: String) -> Result<Self> {
            Err(Failure::new(
                "--otlp: this binary was built without OpenTelemetry support: build with `--features otel`",
            ))
        }

        pub(crate) fn layer<S: Subscriber>(&self) -> Box<dyn Layer<S> + Send + Sync> {
            Box::new(Identity::new())
        }

        pub(crate) async fn end(self) {}
    }
}
