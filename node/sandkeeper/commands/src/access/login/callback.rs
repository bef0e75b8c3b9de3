//! Receives the redirect with which a browser returns from an identity provider.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures::{StreamExt as _, stream};
use reqwest::Url;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const PATH: &str = "/callback";
/// How long the user may take to sign in.
const SIGN_IN_TIMEOUT: Duration = Duration::from_mins(10);
/// How long one connection may take. Browsers open some that they never use.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECTIONS: usize = 32;
/// The largest request. It has the cookies of all servers on this address.
const MAX_REQUEST_BYTES: u64 = 64 * 1024;
const MAX_HEADERS: usize = 128;
/// The most characters of the provider's error that are shown.
const MAX_ERROR_CHARS: usize = 300;

/// A listener on the loopback address.
pub(super) struct Callback {
    listener: TcpListener,
    address: SocketAddr,
}

impl Callback {
    /// Port 0 selects a free one.
    pub(super) async fn listen(port: u16) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener =
            listener.with_context(|| format!("cannot listen on port {port} for the browser's redirect"))?;
        Ok(Self { address: listener.local_addr()?, listener })
    }

    /// The redirect URI.
    pub(super) fn uri(&self) -> String {
        format!("http://{}{PATH}", self.address)
    }

    /// Waits for the redirect that has this state. Any other request is refused, and ends nothing.
    pub(super) async fn receive_code(self, state: &str) -> Result<String> {
        let accept = async |listener: TcpListener| Some((listener.accept().await.ok()?.0, listener));
        let served = stream::unfold(self.listener, accept)
            .map(|connection| timeout(CONNECTION_TIMEOUT, serve(connection, state)))
            .buffer_unordered(MAX_CONNECTIONS);
        let mut results = Box::pin(served.filter_map(async |served| served.ok().flatten()));
        let first = timeout(SIGN_IN_TIMEOUT, results.next()).await;
        let first = first
            .context("the sign-in was not completed within 10 minutes; try again, or use --device-code")?;
        first.context("cannot accept the browser's connection")?
    }
}

/// None: it is not the awaited redirect.
async fn serve(mut connection: TcpStream, state: &str) -> Option<Result<String>> {
    let target = read_target(&mut connection).await?;
    let result = result_of(&target, state);
    let (status, text) = match &result {
        None => ("404 Not Found", "This is not the sign-in that sandkeeper is waiting for."),
        Some(Ok(_)) => ("200 OK", "You can close this tab, and return to your terminal."),
        Some(Err(_)) => ("200 OK", "The sign-in has failed. Your terminal shows why."),
    };
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\
         Cache-Control: no-store\r\nConnection: close\r\n\r\n{text}",
        text.len()
    );
    // The code is valid even if the browser has gone.
    let _ = connection.write_all(response.as_bytes()).await;
    result
}

/// The path and the query of a request.
async fn read_target(connection: &mut TcpStream) -> Option<String> {
    let mut limited = connection.take(MAX_REQUEST_BYTES);
    let mut head = Vec::new();
    while limited.read_buf(&mut head).await.ok()? > 0 {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&head).ok()?.is_complete() {
            return request.path.map(str::to_owned);
        }
    }
    None
}

fn result_of(target: &str, state: &str) -> Option<Result<String>> {
    let url = Url::parse("http://127.0.0.1").ok()?.join(target).ok().filter(|url| url.path() == PATH)?;
    let mut query: HashMap<_, _> = url.query_pairs().into_owned().collect();
    query.get("state").filter(|returned| *returned == state)?;
    Some(query.remove("code").ok_or_else(|| {
        let why =
            query.get("error_description").or(query.get("error")).map_or("it sent no code", String::as_str);
        let why: String = why.chars().filter(|c| !c.is_control()).take(MAX_ERROR_CHARS).collect();
        anyhow!("the identity provider refused the sign-in: {why}")
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn request(address: SocketAddr, target: &str) -> String {
        let mut connection = TcpStream::connect(address).await.unwrap();
        connection.write_all(format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn only_the_redirect_with_the_state_ends_the_wait() {
        let callback = Callback::listen(0).await.unwrap();
        let address = callback.address;
        let browser = async {
            let _unused = TcpStream::connect(address).await.unwrap();
            for other in ["/favicon.ico", "/callback?code=forged", "/callback?code=forged&state=other"] {
                assert!(request(address, other).await.starts_with("HTTP/1.1 404"));
            }
            assert!(request(address, "/callback?code=a%2Bb&state=s").await.starts_with("HTTP/1.1 200"));
        };
        let (code, ()) = tokio::join!(callback.receive_code("s"), browser);
        assert_eq!(code.unwrap(), "a+b");
    }

    #[test]
    fn a_refusal_is_shown_without_control_characters() {
        let error = result_of("/callback?state=s&error=access_denied%1B", "s").unwrap().unwrap_err();
        assert_eq!(error.to_string(), "the identity provider refused the sign-in: access_denied");
    }
}
