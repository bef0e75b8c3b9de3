//! An OTLP collector that keeps its spans in memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use cluster_tests::eventually;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use sandkeeper_transport::tls::HttpsCertificate;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// A received span. IDs are hexadecimal.
#[derive(Clone, Debug)]
pub struct Span {
    pub trace: String,
    pub id: String,
    pub parent: String,
    pub name: String,
    pub kind: SpanKind,
    pub failed: bool,
    /// Its own, those of its process, and the header `x-tenant` of its export.
    pub attributes: BTreeMap<String, String>,
}

impl Span {
    pub fn get(&self, key: &str) -> &str {
        self.attributes.get(key).map_or("", String::as_str)
    }
}

#[derive(Default)]
struct Received {
    spans: Mutex<Vec<Span>>,
    hangs: AtomicBool,
}

#[tonic::async_trait]
impl TraceService for Received {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        if self.hangs.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let tenant = request.metadata().get("x-tenant").map(|value| value.to_str().unwrap().to_owned());
        for process in request.into_inner().resource_spans {
            let resource = process.resource.unwrap().attributes;
            for span in process.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                let attributes = resource.iter().chain(&span.attributes).map(pair);
                self.spans.lock().unwrap().push(Span {
                    trace: hex(&span.trace_id),
                    id: hex(&span.span_id),
                    parent: hex(&span.parent_span_id),
                    name: span.name.clone(),
                    kind: span.kind(),
                    failed: span.status.as_ref().is_some_and(|status| status.code() == StatusCode::Error),
                    attributes: attributes
                        .chain(tenant.clone().map(|name| ("x-tenant".into(), name)))
                        .collect(),
                });
            }
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

fn pair(attribute: &KeyValue) -> (String, String) {
    let value = match attribute.value.clone().and_then(|any| any.value) {
        Some(Value::StringValue(text)) => text,
        Some(Value::IntValue(number)) => number.to_string(),
        other => format!("{other:?}"),
    };
    (attribute.key.clone(), value)
}

/// Dropping it closes its ports.
pub struct Collector {
    /// `127.0.0.1:PORT`.
    pub address: String,
    received: Arc<Received>,
    tasks: JoinSet<()>,
}

impl Collector {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, received) = (listener.local_addr().unwrap().to_string(), Arc::<Received>::default());
        let service = TraceServiceServer::from_arc(Arc::clone(&received));
        let served = Server::builder().serve_with_incoming(service, sandkeeper_transport::incoming(listener));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { served.await.unwrap() });
        Self { address, received, tasks }
    }

    /// Opens a second port for one TLS client at a time, with the certificate in `tls_dir`. Returns its URL.
    pub async fn serve_tls(&mut self, tls_dir: &Path) -> String {
        let certificate = HttpsCertificate::load(&tls_dir.join("tls.crt"), &tls_dir.join("tls.key")).unwrap();
        let (listener, plain) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), self.address.clone());
        let url = format!("https://{}", listener.local_addr().unwrap());
        self.tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut client = certificate.accept(stream).await.unwrap();
                let mut server = TcpStream::connect(&plain).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            }
        });
        url
    }

    /// From now on, exports get no response.
    pub fn hang(&self) {
        self.received.hangs.store(true, Ordering::Relaxed);
    }

    pub fn spans(&self) -> Vec<Span> {
        self.received.spans.lock().unwrap().clone()
    }

    /// Waits for a span whose name ends with `name`, below the span `parent`.
    pub async fn child_of(&self, parent: &str, name: &str) -> Span {
        eventually(&format!("the span {name} below {parent} arrives"), || async {
            let spans = self.spans();
            let found = spans.iter().find(|span| span.parent == parent && span.name.ends_with(name));
            found.cloned().ok_or_else(|| format!("{spans:#?}"))
        })
        .await
    }
}
