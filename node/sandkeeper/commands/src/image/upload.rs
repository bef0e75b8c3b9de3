//! Uploads the blobs that a namespace lacks.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{ByteCount, with_bar};
use sandkeeper_client::{Bytes, Client, UploadError, v1};
use sandkeeper_image_format::archive::SavedBlob;
use sandkeeper_system::os;
use tokio::task::spawn_blocking;

/// How many blobs are uploaded at once.
const PARALLEL_UPLOADS: usize = 4;
/// The read size, in bytes.
const READ_BYTES: usize = 1024 * 1024;
/// The most digests in one call of `KeepBlobs`.
const MAX_NAMES: usize = 1024;

/// Uploads `blobs`, which are keyed by digest, with a progress bar labelled `what`.
pub async fn upload(
    client: &Client,
    namespace: &str,
    what: &str,
    mut blobs: BTreeMap<String, SavedBlob>,
) -> Result<(), CliError> {
    let digests: Vec<_> = blobs.keys().cloned().collect();
    for names in digests.chunks(MAX_NAMES) {
        let request = v1::KeepBlobsRequest { namespace: namespace.to_owned(), names: names.to_vec() };
        let kept = client.keep_blobs(request).await?.blobs;
        blobs.retain(|digest, _| !kept.contains_key(digest));
    }
    let total = blobs.values().map(|blob| blob.size).sum();
    let sent: Vec<_> = blobs.values().map(|_| AtomicU64::new(0)).collect();
    let uploads = stream::iter(blobs.iter().zip(&sent)).map(|((digest, blob), sent)| {
        let start = v1::UploadBlobStart {
            namespace: namespace.to_owned(),
            digest: digest.clone(),
            size_bytes: Some(blob.size),
            ..Default::default()
        };
        client.upload_blob_from(start, move || read(blob, sent))
    });
    let uploads = uploads.buffer_unordered(PARALLEL_UPLOADS).try_collect::<Vec<_>>();
    let bytes = || ByteCount { done: sent.iter().map(|sent| sent.load(Relaxed)).sum(), total };
    match with_bar(what, bytes, uploads).await {
        Ok(_) => Ok(()),
        Err(UploadError::Client(error)) => Err(error.into()),
        Err(error) => Err(CliError::Failed(error.into())),
    }
}

/// The data of a blob. `position` follows it.
fn read(blob: &SavedBlob, position: &AtomicU64) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::iter((0..blob.size).step_by(READ_BYTES)).then(move |start| {
        let end = blob.size.min(start + READ_BYTES as u64);
        position.store(end, Relaxed);
        let file = Arc::clone(&blob.file);
        let offset = blob.offset + start;
        // This thread frees the buffer. mimalloc would keep up to 100 of them for each other thread that allocated any.
        let mut data = vec![0; (end - start) as usize];
        let read =
            spawn_blocking(move || os::read_exact_at(&file, &mut data, offset).map(|()| Bytes::from(data)));
        async move { read.await? }
    })
}
