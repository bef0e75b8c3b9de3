//! The program that runs `ADD URL` inside a build's sandbox. It needs no file of an image.

use std::error::Error;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use reqwest::header::LAST_MODIFIED;
use sandkeeper_agent_base::causes::with_causes;

/// The variable with the URL.
pub const URL: &str = "URL";
/// The variable with the value of the `Authorization` header, if there is one.
pub const AUTHORIZATION: &str = "AUTHORIZATION";
/// The file that receives the content.
pub const TARGET: &str = "/download";
/// The trusted certificate authorities, if the host has any.
pub const AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Downloads the URL, or prints why it cannot.
pub(crate) fn run() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Err(error) = runtime.map_err(Box::from).and_then(|runtime| runtime.block_on(download())) else {
        return ExitCode::SUCCESS;
    };
    // The exit code reports the failure in any case.
    let _ = writeln!(io::stderr(), "{}", with_causes(&*error));
    ExitCode::FAILURE
}

async fn download() -> Result<(), Box<dyn Error>> {
    let mut client = reqwest::Client::builder()
        .user_agent(format!("sandkeeper/{}", sandkeeper_proto::PRODUCT_VERSION))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT);
    if !Path::new(AUTHORITIES).exists() {
        // Plain HTTP still works.
        client = client.tls_certs_only([]);
    }
    let mut request = client.build()?.get(std::env::var(URL)?);
    if let Ok(value) = std::env::var(AUTHORIZATION) {
        request = request.header(reqwest::header::AUTHORIZATION, value.into_bytes());
    }
    // A URL may contain a password or a signature.
    let mut response = request.send().await.map_err(reqwest::Error::without_url)?;
    if !response.status().is_success() {
        return Err(format!("the server responded with status {}", response.status()).into());
    }
    let mut file = File::create(TARGET)?;
    while let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)? {
        file.write_all(&chunk)?;
    }
    let modified = response.headers().get(LAST_MODIFIED).and_then(|value| value.to_str().ok());
    file.set_modified(modified.and_then(|text| httpdate::parse_http_date(text).ok()).unwrap_or(UNIX_EPOCH))?;
    Ok(())
}
