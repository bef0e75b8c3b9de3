//! The metadata that identifies the caller in every request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use parking_lot::RwLock;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::error::ConfigError;
use crate::v1;

/// A channel that adds [`Metadata`] to each request. The stubs accept nothing else, so no call can omit it.
pub(crate) type Transport = InterceptedService<Sender, Metadata>;

/// Sends one HTTP/2 request on a channel that is ready for it. See [`crate::Client::with_middleware`].
pub type Middleware = fn(&mut Channel, http::Request<Body>) -> BoxFuture<'static, Sent>;

/// Gets the path and the metadata of a multiplexed write. The function that it returns gets the status code, or is dropped
/// if the write is cancelled or not sent. See [`crate::Client::with_write_hook`].
pub type WriteHook = fn(&str, &mut http::HeaderMap) -> Finish;

type Finish = Box<dyn FnOnce(Code) + Send>;

type Sent = Result<http::Response<Body>, tonic::transport::Error>;

/// The metadata of one multiplexed write.
pub(crate) struct WriteMetadata {
    pub(crate) entries: BTreeMap<String, String>,
    /// The callback that the [`WriteHook`] returned. It receives the status code.
    pub(crate) finish: Option<Finish>,
}

/// A channel, behind the client's middleware if it has one.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    channel: Channel,
    middleware: Option<Middleware>,
}

impl Service<http::Request<Body>> for Sender {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = Either<<Channel as Service<http::Request<Body>>>::Future, BoxFuture<'static, Sent>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self.middleware {
            None => Either::Left(self.channel.call(request)),
            Some(middleware) => Either::Right(middleware(&mut self.channel, request)),
        }
    }
}

/// A bearer token, and whom a gateway acts for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metadata {
    /// Marked sensitive, which hides it from `Debug` and keeps it out of HTTP/2 header compression.
    authorization: Option<Arc<RwLock<AsciiMetadataValue>>>,
    /// The namespace and the actor.
    acting: Option<(AsciiMetadataValue, AsciiMetadataValue)>,
    /// The grants that a gateway keeps. `None`: all of its own.
    grants: Option<AsciiMetadataValue>,
    /// The ID of the token that a gateway's calls end with.
    acting_token: Option<AsciiMetadataValue>,
    /// The ID of the SSH key that a gateway has admitted.
    acting_ssh_key: Option<AsciiMetadataValue>,
    /// The credentials of a gateway that continues a request which it admitted earlier.
    continued_by: Option<Arc<RwLock<AsciiMetadataValue>>>,
    /// The interface and the address that the audit log records.
    interface: Option<AsciiMetadataValue>,
    forwarded_for: Option<AsciiMetadataValue>,
    middleware: Option<Middleware>,
    write_hook: Option<WriteHook>,
}

impl Metadata {
    /// Replaces the token. Whitespace around it, such as the last line break of a file, is ignored.
    pub(crate) fn with_token(&self, token: &str) -> Result<Self, ConfigError> {
        Ok(Self { authorization: Some(Arc::new(Self::bearer(token)?.into())), ..self.clone() })
    }

    /// Replaces the token in all clones. Returns whether it has changed.
    pub(crate) fn replace_token(&self, token: &str) -> Result<bool, ConfigError> {
        let new = Self::bearer(token)?;
        let Some(authorization) = &self.authorization else { return Ok(false) };
        let old = std::mem::replace(&mut *authorization.write(), new.clone());
        Ok(old != new)
    }

    fn bearer(token: &str) -> Result<AsciiMetadataValue, ConfigError> {
        let token = token.trim();
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ConfigError::BadToken);
        }
        let mut value: AsciiMetadataValue =
            format!("Bearer {token}").parse().map_err(|_| ConfigError::BadToken)?;
        value.set_sensitive(true);
        Ok(value)
    }

    /// Replaces whom the caller acts for.
    pub(crate) fn acting_for(&self, namespace: &str, actor: &str) -> Result<Self, ConfigError> {
        let value = |field, text: &str| {
            let is_valid = !text.is_empty() && text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
            text.parse().ok().filter(|_| is_valid).ok_or(ConfigError::BadActing { field })
        };
        let acting = Some((value("namespace", namespace)?, value("actor", actor)?));
        Ok(Self { acting, ..self.clone() })
    }

    /// Replaces the grants that a gateway keeps.
    pub(crate) fn with_acting_grants(&self, grants: impl IntoIterator<Item = v1::Grant>) -> Self {
        let names: Vec<_> = grants
            .into_iter()
            .map(|grant| grant.as_str_name().trim_start_matches("GRANT_").to_lowercase().replace('_', "-"))
            .collect();
        let listed: Option<AsciiMetadataValue> = names.join(",").parse().ok().filter(|_| !names.is_empty());
        Self {
            grants: Some(listed.unwrap_or_else(|| AsciiMetadataValue::from_static("none"))),
            ..self.clone()
        }
    }

    /// Replaces the token that a gateway's calls end with.
    pub(crate) fn with_acting_token(&self, token_id: &str) -> Result<Self, ConfigError> {
        let id = token_id.parse().ok().filter(|_| !token_id.is_empty());
        Ok(Self {
            acting_token: Some(id.ok_or(ConfigError::BadActing { field: "token ID" })?),
            ..self.clone()
        })
    }

    /// Replaces the SSH key that a gateway has admitted.
    pub(crate) fn with_acting_ssh_key(&self, key_id: &str) -> Result<Self, ConfigError> {
        let id = key_id.parse().ok().filter(|_| !key_id.is_empty());
        Ok(Self {
            acting_ssh_key: Some(id.ok_or(ConfigError::BadActing { field: "SSH key ID" })?),
            ..self.clone()
        })
    }

    pub(crate) fn continued_by(&self, gateway: &Self) -> Self {
        let certificate = || Arc::new(AsciiMetadataValue::from_static("certificate").into());
        Self { continued_by: Some(gateway.authorization.clone().unwrap_or_else(certificate)), ..self.clone() }
    }

    pub(crate) fn with_interface(&self, interface: &str, address: Option<SocketAddr>) -> Self {
        let forwarded_for = address.and_then(|address| address.to_string().parse().ok());
        Self { interface: interface.parse().ok(), forwarded_for, ..self.clone() }
    }

    pub(crate) fn with_middleware(&self, middleware: Middleware) -> Self {
        Self { middleware: Some(middleware), ..self.clone() }
    }

    pub(crate) fn with_middleware_of(&self, other: &Self) -> Self {
        Self { middleware: other.middleware, ..self.clone() }
    }

    pub(crate) fn with_write_hook(&self, hook: WriteHook) -> Self {
        Self { write_hook: Some(hook), ..self.clone() }
    }

    pub(crate) fn has_token(&self) -> bool {
        self.authorization.is_some()
    }

    /// Whether it has other credentials than `owner`, or acts for somebody else.
    pub(crate) fn is_guest_of(&self, owner: Option<&Self>) -> bool {
        let token = |metadata: &Self| metadata.authorization.as_ref().map(Arc::as_ptr);
        self.acting.is_some() || token(self) != owner.and_then(token)
    }

    /// Middleware must see every call, unless a hook takes its place.
    pub(crate) fn may_multiplex(&self) -> bool {
        self.middleware.is_none() || self.write_hook.is_some()
    }

    /// Builds the metadata of a multiplexed write, and calls the hook with it.
    pub(crate) fn begin_write(&self, path: &str, timeout: Duration) -> WriteMetadata {
        let mut request = Request::new(());
        request.set_timeout(timeout);
        self.add_to(request.metadata_mut());
        let mut headers = request.into_parts().0.into_headers();
        let finish = self.write_hook.map(|hook| hook(path, &mut headers));
        let entries = headers.iter().map(|(key, value)| {
            (key.as_str().to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned())
        });
        WriteMetadata { entries: entries.collect(), finish }
    }

    pub(crate) fn attach(&self, channel: Channel) -> Transport {
        InterceptedService::new(Sender { channel, middleware: self.middleware }, self.clone())
    }

    fn add_to(&self, metadata: &mut MetadataMap) {
        if let Some(authorization) = &self.authorization {
            metadata.insert("authorization", authorization.read().clone());
        }
        if let Some((namespace, actor)) = &self.acting {
            metadata.insert("sandkeeper-acting-namespace", namespace.clone());
            metadata.insert("sandkeeper-actor", actor.clone());
        }
        if let Some(grants) = &self.grants {
            metadata.insert("sandkeeper-acting-grants", grants.clone());
        }
        if let Some(id) = &self.acting_token {
            metadata.insert("sandkeeper-acting-token", id.clone());
        }
        if let Some(id) = &self.acting_ssh_key {
            metadata.insert("sandkeeper-acting-ssh-key", id.clone());
        }
        if let Some(gateway) = &self.continued_by {
            metadata.insert("sandkeeper-continued-by", gateway.read().clone());
        }
        if let Some(interface) = &self.interface {
            metadata.insert("sandkeeper-interface", interface.clone());
        }
        if let Some(address) = &self.forwarded_for {
            metadata.insert("sandkeeper-forwarded-for", address.clone());
        }
    }
}

impl Interceptor for Metadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        self.add_to(request.metadata_mut());
        Ok(request)
    }
}
