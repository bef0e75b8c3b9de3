//! Reads a node's `/metrics`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The response timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a GET over HTTP/1.0, and returns the status code and body.
///
/// # Errors
/// If the response times out or is not HTTP.
pub async fn http_get(address: &str, path: &str) -> Result<(u16, String), String> {
    http_get_with(address, path, &[]).await
}

/// Like [`http_get`], with further header lines.
///
/// # Errors
/// If the response times out or is not HTTP.
pub async fn http_get_with(address: &str, path: &str, headers: &[&str]) -> Result<(u16, String), String> {
    let headers: String = headers.iter().flat_map(|line| [line, "\r\n"]).collect();
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.map_err(|error| error.to_string())?;
        Ok::<_, String>(answer)
    };
    let answer =
        timeout(TIMEOUT, exchange).await.map_err(|_| format!("{address}{path}: no answer in time"))??;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(|| format!("not HTTP: {answer:?}"))?;
    let code = head.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    Ok((code.ok_or_else(|| format!("not HTTP: {head:?}"))?, body.to_owned()))
}

/// Every sample of `/metrics`, by its name with labels.
///
/// # Errors
/// If the node does not respond with metrics.
pub async fn scrape(address: &str) -> Result<BTreeMap<String, f64>, String> {
    let (code, body) = http_get(address, "/metrics").await?;
    if code != 200 {
        return Err(format!("{address}/metrics: {code}: {body}"));
    }
    body.lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').ok_or_else(|| format!("not a sample: {line:?}"))?;
            let value = value.parse().map_err(|_| format!("not a number: {line:?}"))?;
            Ok((name.to_owned(), value))
        })
        .collect()
}
