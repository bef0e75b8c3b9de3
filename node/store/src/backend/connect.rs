//! Builds the client for a store URL.

use std::error::Error as StdError;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use sandkeeper_transport::tls::self_signed_servers;

use super::credentials::with_clear_errors;
use crate::store_url::{Location, Service};

/// The variables that supply keys for each service.
const S3_KEYS: &str = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
const GOOGLE_KEYS: &str = "GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT_KEY";
const AZURE_KEYS: &str = "AZURE_STORAGE_ACCOUNT_KEY";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// No retry starts later than this after the first attempt. Callers retry for longer, and report errors meanwhile.
const RETRY_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_RETRIES: usize = 4;
const MAX_BACKOFF: Duration = Duration::from_secs(1);

type Client = Result<Arc<dyn ObjectStore>, Box<dyn StdError>>;

static SIMULATED: OnceLock<Arc<dyn ObjectStore>> = OnceLock::new();

/// From now on, every store that this process opens has these objects. For the simulator. Only the first call has an effect.
pub fn connect_through(objects: Arc<dyn ObjectStore>) {
    SIMULATED.get_or_init(|| objects);
}

/// Builds the client without contacting the store. Blocks while it reads certificates and credential files.
pub(crate) fn client(location: &Location, environment: &[(String, String)]) -> Client {
    if let Some(objects) = SIMULATED.get() {
        return Ok(Arc::clone(objects));
    }
    match location {
        Location::Directory(path) => {
            let files = LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true);
            Ok(Arc::new(PrefixStore::new(files, Path::from_absolute_path(path)?)))
        }
        Location::Bucket { service, bucket, prefix } => {
            Ok(Arc::new(PrefixStore::new(bucket_client(service, bucket, environment)?, Path::parse(prefix)?)))
        }
    }
}

fn bucket_client(service: &Service, bucket: &str, environment: &[(String, String)]) -> Client {
    // The backend sets a deadline for each request that depends on its size.
    let options = ClientOptions::new().with_connect_timeout(CONNECT_TIMEOUT).with_timeout_disabled();
    let retry = RetryConfig {
        backoff: BackoffConfig { max_backoff: MAX_BACKOFF, ..BackoffConfig::default() },
        max_retries: MAX_RETRIES,
        retry_timeout: RETRY_TIMEOUT,
    };
    match service {
        Service::S3 { endpoint, region } => {
            let plain = endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
            // Plain HTTP must work on a machine without CA certificates.
            let options = options.with_allow_http(plain).with_no_system_certificates(plain);
            let builder = AmazonS3Builder::new()
                .with_http_connector(Connector)
                .with_client_options(options)
                .with_retry(retry);
            let mut builder = configure(builder, AmazonS3Builder::with_config, "AWS_", environment);
            let has_keys = builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).is_some();
            if plain && !has_keys {
                return Err(format!("no credentials; set {S3_KEYS}").into());
            }
            if let Some(endpoint) = endpoint {
                builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
            }
            if let Some(region) = region {
                builder = builder.with_region(region);
            }
            builder = builder.with_bucket_name(bucket);
            if !has_keys {
                // Only a built client reveals the provider that the builder has chosen.
                let credentials = with_clear_errors(builder.clone().build()?.credentials(), S3_KEYS);
                builder = builder.with_credentials(credentials);
            }
            Ok(Arc::new(builder.build()?))
        }
        Service::Google => {
            let builder = GoogleCloudStorageBuilder::new()
                .with_http_connector(Connector)
                .with_client_options(options)
                .with_retry(retry);
            let builder = configure(builder, GoogleCloudStorageBuilder::with_config, "GOOGLE_", environment);
            let builder = builder.with_bucket_name(bucket);
            let credentials = with_clear_errors(builder.clone().build()?.credentials(), GOOGLE_KEYS);
            Ok(Arc::new(builder.with_credentials(credentials).build()?))
        }
        Service::Azure => {
            let builder = MicrosoftAzureBuilder::new()
                .with_http_connector(Connector)
                .with_client_options(options)
                .with_retry(retry);
            let builder = configure(builder, MicrosoftAzureBuilder::with_config, "AZURE_", environment);
            let builder = builder.with_container_name(bucket);
            let credentials = with_clear_errors(builder.clone().build()?.credentials(), AZURE_KEYS);
            Ok(Arc::new(builder.with_credentials(credentials).build()?))
        }
    }
}

/// The default HTTP client, unless the host trusts a self-signed server, which that client would refuse.
#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let value = |key| options.get_config_value(&key);
        // The client below would ignore a proxy, plain HTTP and disabled verification, so those get the default client.
        let is_special = value(ClientConfigKey::ProxyUrl).is_some()
            || [ClientConfigKey::AllowHttp, ClientConfigKey::AllowInvalidCertificates]
                .into_iter()
                .any(|key| value(key).is_some_and(|flag| flag != "false"));
        let Some(tls) = (!is_special).then(self_signed_servers).flatten() else {
            return ReqwestConnector::default().connect(options);
        };
        let builder =
            reqwest::Client::builder().tls_backend_preconfigured(tls).connect_timeout(CONNECT_TIMEOUT);
        // Compression would hide the sizes of objects.
        let client = builder.https_only(true).no_gzip().no_brotli().no_zstd().no_deflate().build();
        client
            .map(HttpClient::new)
            .map_err(|error| object_store::Error::Generic { store: "HTTP", source: error.into() })
    }
}

/// Applies the variables that start with `prefix` and that the builder knows. An empty variable counts as unset.
fn configure<B, K: FromStr>(
    builder: B,
    set: impl Fn(B, K, String) -> B,
    prefix: &str,
    environment: &[(String, String)],
) -> B {
    environment
        .iter()
        .filter(|(name, value)| name.starts_with(prefix) && !value.is_empty())
        .filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.clone())))
        .fold(builder, |builder, (key, value)| set(builder, key, value))
}
