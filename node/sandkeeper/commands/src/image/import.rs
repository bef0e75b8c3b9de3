//! `sandkeeper image import`.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{ByteCount, warning, with_bar};
use sandkeeper_cli_base::text_file;
use sandkeeper_client::{Client, v1, versions};
use sandkeeper_image_format::archive::SavedImages;
use sandkeeper_image_format::progress::{Progress, Stage};

use super::upload::upload;

/// Verifies an archive, uploads its blobs, and then names its images.
pub async fn import(
    client: &Client,
    namespace: &str,
    file: PathBuf,
    name: Option<String>,
) -> Result<v1::ListImagesResponse, CliError> {
    if file == Path::new("-") && io::stdin().is_terminal() {
        return Err(CliError::Usage(
            "standard input is a terminal; pipe an archive into it, or name a file".to_owned(),
        ));
    }
    // Fail before the archive is read, which may take minutes.
    client.require_version(versions::IMAGES, "importing an image into the cluster").await?;
    let what = format!("reading {}", text_file::name(&file));
    let progress = Progress::default();
    let stage = progress.subscribe();
    let bytes = || match *stage.borrow() {
        Stage::Fetching { done, total } => ByteCount { done, total },
        _ => ByteCount::default(),
    };
    let read = blocking_or_fail(move || Ok(SavedImages::read(&file, name.as_deref(), &progress)?));
    let saved = with_bar(&what, bytes, read).await?;
    for message in &saved.warnings {
        warning(message);
    }
    upload(client, namespace, "uploading layers", saved.blobs).await?;
    let mut imported = v1::ListImagesResponse::default();
    for (name, digest) in saved.names {
        let target = v1::ImageRef { namespace: namespace.to_owned(), name: name.to_string() };
        let put = client
            .put_image(v1::PutImageRequest { r#ref: Some(target), digest, ..Default::default() })
            .await?;
        imported.header = put.header;
        imported.images.extend(put.image);
    }
    Ok(imported)
}
