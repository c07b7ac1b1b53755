//! Tests distributed tracing against an OTLP receiver that runs inside the test.

use std::sync::Arc;

use decklog::internal::wire::etcdserverpb::PutRequest;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, Span};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tonic::{Request, Response, Status};

use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{until, wait_for_sync};

const PUT: &str = "etcdserverpb.KV/Put";

#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Vec<ResourceSpans>>>);

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.lock().extend(request.into_inner().resource_spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Receiver {
    async fn start(port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
        let receiver = Self::default();
        let service = TowerToHyperService::new(TraceServiceServer::new(receiver.clone()));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(http2.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        receiver
    }

    fn spans(&self, name: &str) -> Vec<Span> {
        let scopes = self.0.lock().clone().into_iter().flat_map(|resource| resource.scope_spans);
        scopes.flat_map(|scope| scope.spans).filter(|span| span.name == name).collect()
    }

    fn resource(&self, name: &str) -> Option<String> {
        text(&self.0.lock().first()?.resource.as_ref()?.attributes, name)
    }
}

fn text(attributes: &[KeyValue], name: &str) -> Option<String> {
    match attributes.iter().find(|attribute| attribute.key == name)?.value.clone()?.value? {
        Value::StringValue(text) => Some(text),
        _ => None,
    }
}

/// Starts a server that sends traces to `port`. `OTEL_BSP_SCHEDULE_DELAY` shortens the batch interval, which defaults
/// to 5 s in both etcd and Decklog.
async fn start(binary: &std::path::Path, port: u16, (prefix, rate): (&str, u32)) -> Server {
    let mut launch = Launch::new(binary, &[&format!("--{prefix}enable-distributed-tracing")]);
    let settings =
        [format!("address=127.0.0.1:{port}"), format!("sampling-rate={rate}"), "instance-id=a".into()];
    launch.more_flags.extend(settings.map(|setting| format!("--{prefix}distributed-tracing-{setting}")));
    launch.variables.push(("OTEL_BSP_SCHEDULE_DELAY".into(), "50".into()));
    Server::launch(launch).await
}

/// Writes a key. `parent` sets the trace context: a byte that fills the trace ID and the parent span ID, and the trace
/// flags.
async fn put(server: &Server, parent: Option<(u8, &str)>) {
    let mut request =
        Request::new(PutRequest { key: "key".into(), value: "secret".into(), ..Default::default() });
    if let Some((id, flags)) = parent {
        let id = format!("{id:02x}");
        let header = format!("00-{}-{}-{flags}", id.repeat(16), id.repeat(8));
        request.metadata_mut().insert("traceparent", header.parse().expect("the header is ASCII"));
    }
    KvClient::new(server.channel.clone()).put(request).await.expect("the key is written");
}

#[tokio::test]
async fn calls_are_sampled_as_in_etcd() {
    let etcd = peer_or_skip("calls_are_sampled_as_in_etcd", "etcd");
    for binary in etcd.as_deref().into_iter().chain([decklog_program()]) {
        for (rate, roots) in [(0, 0), (1_000_000, 2)] {
            let port = free_port();
            let (receiver, server) =
                (Receiver::start(port).await, start(binary, port, ("experimental-", rate)).await);
            // No context, an invalid one, one that is not sampled, and a sampled one.
            for parent in [None, Some((0, "01")), Some((1, "00")), Some((2, "01"))] {
                put(&server, parent).await;
            }
            until("the spans arrive", async || {
                let spans = receiver.spans(PUT);
                spans.len() > roots && spans.iter().any(|span| span.trace_id == [2; 16])
            })
            .await;
            let spans = receiver.spans(PUT);
            let mut parents: Vec<_> = spans.iter().map(|span| span.parent_span_id.clone()).collect();
            parents.sort_unstable();
            assert_eq!(parents, [vec![vec![]; roots], vec![vec![2; 8]]].concat(), "{}", binary.display());
            assert!(spans.iter().all(|span| span.kind() == SpanKind::Server));
            // Older etcd versions use older OpenTelemetry attribute names, such as `rpc.system`, so their spans are not
            // checked.
            if binary == decklog_program() || text(&spans[0].attributes, "rpc.system").is_none() {
                let names = ["rpc.system.name", "rpc.method", "rpc.response.status_code"];
                let found = names.map(|name| text(&spans[0].attributes, name).unwrap_or_default());
                assert_eq!(found, ["grpc", PUT, "OK"], "{}", binary.display());
            }
            let resource = ["service.name", "service.instance.id"].map(|name| receiver.resource(name));
            assert_eq!(resource, ["etcd", "a"].map(|value| Some(value.to_owned())));
        }
    }
}

#[tokio::test]
async fn spans_arrive_after_an_outage_of_the_collector() {
    let port = free_port();
    let mut server = start(decklog_program(), port, ("", 0)).await;
    put(&server, Some((1, "01"))).await;
    assert!(server.wait_for_log("cannot send traces").await);
    let receiver = Receiver::start(port).await;
    put(&server, Some((2, "01"))).await;
    assert!(server.wait_for_log("trace export has resumed").await);
    let call = wait_for_sync(|| receiver.spans(PUT).into_iter().find(|span| span.trace_id == [2; 16])).await;
    let (call, waits) = (call.expect("the span arrives"), receiver.spans("consensus"));
    assert_eq!(text(&call.attributes, "key").as_deref(), Some("key"));
    assert!(waits.iter().any(|wait| wait.parent_span_id == call.span_id && wait.trace_id == [2; 16]));
    assert!(!format!("{:?}", receiver.0.lock()).contains("secret"));
}
