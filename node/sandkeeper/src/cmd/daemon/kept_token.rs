//! Tokens that `dev` and `setup` keep in files between their runs.

use std::path::Path;

use anyhow::Error;
use sandkeeper_client::{Client, Code, v1};
use sandkeeper_pki::files;

use crate::error::CliError;

/// The token that an earlier run wrote to `file` if it still works, so that other shells keep working. Otherwise a new one.
pub async fn kept_token(
    admin: &Client,
    dir: &Path,
    file: &str,
    request: v1::CreateTokenRequest,
) -> Result<String, CliError> {
    if let Some(kept) = files::read_optional(dir, file).map_err(Error::new)?
        && let Ok(client) = admin.with_token(&kept)
    {
        match client.who_am_i().await {
            Ok(_) => return Ok(kept),
            Err(error) if error.code() == Some(Code::Unauthenticated) => {}
            Err(error) => return Err(error.into()),
        }
    }
    match admin
        .revoke_token(v1::RevokeTokenRequest { name: request.name.clone(), ..Default::default() })
        .await
    {
        Err(error) if error.code() != Some(Code::NotFound) => return Err(error.into()),
        _ => {}
    }
    let token = admin.create_token(request).await?.token;
    files::write(dir, file, &token).map_err(Error::new)?;
    Ok(token)
}
