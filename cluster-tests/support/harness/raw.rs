//! Calls to one node without the product's client, and so without failover, retries or generated request IDs.

use std::collections::HashMap;
use std::fmt::Debug;
use std::time::Duration;

use sandkeeper_client::v1::access_service_client::AccessServiceClient;
use sandkeeper_client::v1::agent_service_client::AgentServiceClient;
use sandkeeper_client::v1::certificate_service_client::CertificateServiceClient;
use sandkeeper_client::v1::cluster_service_client::ClusterServiceClient;
use sandkeeper_client::v1::event_service_client::EventServiceClient;
use sandkeeper_client::v1::file_service_client::FileServiceClient;
use sandkeeper_client::v1::fleet_service_client::FleetServiceClient;
use sandkeeper_client::v1::sandbox_service_client::SandboxServiceClient;
use sandkeeper_client::v1::volume_service_client::VolumeServiceClient;
use sandkeeper_proto::internal::peer_service_client::PeerServiceClient;
use sandkeeper_transport::tls::Dialer;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt;

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The transport of the clients that [`Raw`] returns.
pub type RawChannel = InterceptedService<Channel, Metadata>;

/// The metadata that every call of a [`Raw`] carries.
#[derive(Clone, Debug, Default)]
pub struct Metadata(Vec<(&'static str, AsciiMetadataValue)>);

impl Interceptor for Metadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in &self.0 {
            request.metadata_mut().insert(*key, value.clone());
        }
        Ok(request)
    }
}

/// A connection to one port of one node.
#[derive(Clone, Debug)]
pub struct Raw {
    channel: Channel,
    metadata: Metadata,
}

impl Raw {
    /// A plain-text connection to `host:port`. It connects at the first call.
    pub fn new(address: &str) -> Self {
        Self::dialed(address, &Dialer::default())
    }

    /// A connection to `host:port` through a dialer. It connects at the first call.
    pub fn dialed(address: &str, dialer: &Dialer) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("host:port makes a URI");
        Self { channel: dialer.connect_lazy(&endpoint, CONNECT_TIMEOUT), metadata: Metadata::default() }
    }

    /// The same connection, whose calls carry a bearer token.
    #[must_use]
    pub fn with_token(&self, secret: &str) -> Self {
        self.with_metadata("authorization", &format!("Bearer {secret}"))
    }

    /// The same connection, whose calls carry this metadata too.
    #[must_use]
    pub fn with_metadata(&self, key: &'static str, value: &str) -> Self {
        let mut raw = self.clone();
        raw.metadata.0.push((key, value.parse().expect("the value is valid metadata")));
        raw
    }

    /// The connection, without the metadata.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// The connection, with the metadata.
    pub fn transport(&self) -> RawChannel {
        InterceptedService::new(self.channel(), self.metadata.clone())
    }

    /// `AccessService`.
    pub fn access(&self) -> AccessServiceClient<RawChannel> {
        AccessServiceClient::new(self.transport())
    }

    /// `CertificateService`.
    pub fn certificates(&self) -> CertificateServiceClient<RawChannel> {
        CertificateServiceClient::new(self.transport())
    }

    /// `FileService`.
    pub fn files(&self) -> FileServiceClient<RawChannel> {
        FileServiceClient::new(self.transport())
    }

    /// `VolumeService`.
    pub fn volumes(&self) -> VolumeServiceClient<RawChannel> {
        VolumeServiceClient::new(self.transport())
    }

    /// `SandboxService`.
    pub fn sandboxes(&self) -> SandboxServiceClient<RawChannel> {
        SandboxServiceClient::new(self.transport())
    }

    /// `EventService`.
    pub fn events(&self) -> EventServiceClient<RawChannel> {
        EventServiceClient::new(self.transport())
    }

    /// `FleetService`.
    pub fn fleet(&self) -> FleetServiceClient<RawChannel> {
        FleetServiceClient::new(self.transport())
    }

    /// `ClusterService`.
    pub fn cluster(&self) -> ClusterServiceClient<RawChannel> {
        ClusterServiceClient::new(self.transport())
    }

    /// `AgentService`.
    pub fn agents(&self) -> AgentServiceClient<RawChannel> {
        AgentServiceClient::new(self.transport())
    }

    /// `PeerService`.
    pub fn peers(&self) -> PeerServiceClient<RawChannel> {
        PeerServiceClient::new(self.transport())
    }
}

/// The decoded error of a call.
#[derive(Debug)]
pub struct Refused {
    /// The name of the call.
    pub what: String,
    /// The gRPC code.
    pub code: Code,
    /// The error message.
    pub message: String,
    /// The reason of `google.rpc.ErrorInfo`, or empty.
    pub reason: String,
    /// The metadata of `google.rpc.ErrorInfo`.
    pub metadata: HashMap<String, String>,
    /// The fields of `google.rpc.BadRequest`, in order.
    pub fields: Vec<String>,
    /// Whether there is a `google.rpc.RetryInfo`.
    pub retry: bool,
}

/// Decodes the error in `answer`. `what` names the call in messages.
///
/// # Panics
/// If the call succeeded.
pub fn refused<T: Debug>(what: &str, answer: Result<Response<T>, Status>) -> Refused {
    match answer {
        Ok(answer) => panic!("{what}: it was not refused, but answered: {answer:?}"),
        Err(status) => Refused::new(what, &status),
    }
}

impl Refused {
    /// Decodes a status.
    pub fn new(what: &str, status: &Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info();
        let fields = details.bad_request().map_or_else(Vec::new, |bad| {
            bad.field_violations.iter().map(|violation| violation.field.clone()).collect()
        });
        Self {
            what: what.to_owned(),
            code: status.code(),
            message: status.message().to_owned(),
            reason: info.map_or_default(|info| info.reason.clone()),
            metadata: info.map_or_default(|info| info.metadata.clone()),
            fields,
            retry: details.retry_info().is_some(),
        }
    }

    /// Asserts the code and reason.
    ///
    /// # Panics
    /// If they differ.
    #[track_caller]
    pub fn is(&self, code: Code, reason: &str) -> &Self {
        assert_eq!((self.code, self.reason.as_str()), (code, reason), "{self:?}");
        self
    }

    /// Asserts that it is INVALID_ARGUMENT, with these fields and no others.
    ///
    /// # Panics
    /// If it is not.
    #[track_caller]
    pub fn names(&self, fields: &[&str]) {
        self.is(Code::InvalidArgument, "INVALID");
        let mut named: Vec<&str> = self.fields.iter().map(String::as_str).collect();
        let mut wanted = fields.to_vec();
        named.sort_unstable();
        wanted.sort_unstable();
        assert_eq!(named, wanted, "{self:?}");
    }

    /// Asserts a metadata entry.
    ///
    /// # Panics
    /// If it is missing or differs.
    #[track_caller]
    pub fn tells(&self, key: &str, value: &str) -> &Self {
        assert_eq!(self.metadata.get(key).map(String::as_str), Some(value), "{key} of {self:?}");
        self
    }

    /// Asserts that the message contains `part`.
    ///
    /// # Panics
    /// If it does not.
    #[track_caller]
    pub fn says(&self, part: &str) -> &Self {
        assert!(self.message.contains(part), "{part:?} is missing in {self:?}");
        self
    }
}
