//! The settings that all HTTP clients of the agent share.

use reqwest::{Client, ClientBuilder};

pub fn builder() -> ClientBuilder {
    // The TLS provider is process-wide. One that is already installed is fine.
    #[expect(deprecated, reason = "the post-quantum provider needs cmake and takes minutes to build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    Client::builder().user_agent(format!("sandkeeper/{}", sandkeeper_proto::PRODUCT_VERSION))
}
