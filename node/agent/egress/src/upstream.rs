//! A company's HTTP proxy, through which the agent reaches the internet.

use std::str::FromStr;
use std::{fmt, io};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::Empty;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use url::Url;

use crate::stream::Stream;

/// `http://[USER:PASSWORD@]HOST[:PORT]`. It is displayed without its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamProxy {
    /// `HOST:PORT`.
    pub(crate) address: String,
    /// The value of `Proxy-Authorization`.
    pub(crate) authorization: Option<HeaderValue>,
}

impl UpstreamProxy {
    /// The text that parses to this, with the credentials.
    pub fn to_url(&self) -> String {
        let decode =
            |value: &HeaderValue| BASE64_STANDARD.decode(value.as_bytes().strip_prefix(b"Basic ")?).ok();
        let Some(pair) = self.authorization.as_ref().and_then(decode) else { return self.to_string() };
        let pair = percent_encode(&pair, NON_ALPHANUMERIC).to_string().replacen("%3A", ":", 1);
        format!("http://{pair}@{}", self.address)
    }

    /// Turns a connection to the proxy into one to `server`, which is `HOST:PORT`.
    pub(crate) async fn tunnel(&self, stream: Stream, server: &str) -> io::Result<TokioIo<Upgraded>> {
        let request = Request::builder().method(Method::CONNECT).uri(server).header(HOST, server);
        let mut request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
        request.headers_mut().extend(self.authorization.clone().map(|value| (PROXY_AUTHORIZATION, value)));
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
        let upgrade = async {
            let response = sender.send_request(request).await.map_err(io::Error::other)?;
            if !response.status().is_success() {
                return Err(io::Error::other(format!(
                    "the upstream proxy responded with {}",
                    response.status()
                )));
            }
            hyper::upgrade::on(response).await.map_err(io::Error::other)
        };
        let drive = async { connection.with_upgrades().await.map_err(io::Error::other) };
        Ok(TokioIo::new(tokio::try_join!(upgrade, drive)?.0))
    }
}

impl FromStr for UpstreamProxy {
    /// A message for users. It never quotes the text, which may have a password.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORM: &str = "the proxy must be a URL of the form http://[USER:PASSWORD@]HOST[:PORT]";
        let url =
            Url::parse(text).ok().filter(|url| url.scheme() == "http" && url.path() == "/").ok_or(FORM)?;
        let (host, port) = url.host_str().zip(url.port_or_known_default()).ok_or(FORM)?;
        let mut authorization = None;
        if !url.username().is_empty() {
            let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let encoded = BASE64_STANDARD.encode(percent_decode_str(&pair).collect::<Vec<_>>());
            let value = HeaderValue::try_from(format!("Basic {encoded}")).map_err(|_| FORM)?;
            authorization.insert(value).set_sensitive(true);
        }
        Ok(Self { address: format!("{host}:{port}"), authorization })
    }
}

impl fmt::Display for UpstreamProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}", self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_decoded_and_never_shown() {
        let proxy: UpstreamProxy = "http://me:a%40b@proxy.test:3128".parse().unwrap();
        assert_eq!(proxy.authorization.as_ref().unwrap(), "Basic bWU6YUBi");
        assert_eq!(proxy.to_string(), "http://proxy.test:3128");
        assert!(!format!("{proxy:?}").contains("bWU6"));
        for bad in ["proxy.test:3128", "socks5://proxy.test", "http://proxy.test/path"] {
            assert!(bad.parse::<UpstreamProxy>().is_err(), "{bad}");
        }
    }
}
