//! The inputs and results of jobs that are too large for one message.

use std::mem;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use futures::stream;
use prost::Message;
use sandkeeper_proto::{Reason, v1};
use tonic::Status;

use super::{UploadError, format_digest};
use crate::calls::job_feature;
use crate::client::Client;
use crate::error::ClientError;
use crate::versions::JUDGE;

/// The cluster's limit for a task and its attachment.
const MAX_INLINE_BYTES: usize = 512 * 1024;
/// The cluster fills in the defaults of a task before it checks that limit.
const DEFAULTS_BYTES: usize = 256;
/// A smaller input stays inline, because a reference to it would be larger.
const MIN_INPUT_BYTES: usize = 96;
/// A smaller group of inputs stays inline, which saves an upload.
const MIN_GROUP_BYTES: usize = 16 * 1024;
/// A blob is larger than this only if it holds a single input.
const PACK_BYTES: usize = 64 << 20;
/// The cluster's limit for a blob of a job.
const MAX_DATA_BYTES: u64 = 1 << 30;
/// A full result has up to 32 MiB of outputs and files, and their descriptions.
const MAX_RESULT_BYTES: u64 = 64 << 20;

/// The inline content of an input, and the reference that replaces it.
type Input<'a> = (&'a mut Bytes, &'a mut Option<v1::BlobRange>);

impl Client {
    /// Moves the inputs of a job into blobs if the request would exceed 512 KiB, and does nothing otherwise.
    ///
    /// The cases get blobs of their own, so jobs with the same cases share one upload and one entry in each agent's cache.
    /// Equal requests stay equal, so a request ID can be repeated.
    pub async fn pack_job(&self, request: &mut v1::SubmitJobRequest) -> Result<(), ClientError> {
        let size = inline_bytes(request);
        if size <= MAX_INLINE_BYTES {
            return Ok(());
        }
        let namespace = request.namespace.clone();
        let packs: Vec<_> = groups(request).into_iter().flat_map(packs).collect();
        for pack in packs {
            self.require_version(JUDGE, "a job with more than 512 KiB of input").await?;
            let parts = pack.iter().map(|(content, _)| Bytes::clone(content)).collect();
            let stored = Box::pin(self.store_pack(&namespace, parts)).await;
            let digest = stored.map_err(|error| explain_missing_store(error, size))?;
            let mut offset = 0;
            for (content, blob) in pack {
                let length = mem::take(content).len() as u64;
                *blob = Some(v1::BlobRange { digest: digest.clone(), offset, length: Some(length) });
                offset += length;
            }
        }
        Ok(())
    }

    /// Replaces a result whose outputs were cut to fit into a message by the complete one.
    pub async fn load_full_result(&self, job: &mut v1::Job) -> Result<(), ClientError> {
        let Some(range) = job.result.as_ref().and_then(|result| result.full_result.as_ref()) else {
            return Ok(());
        };
        let encoded = Box::pin(self.read_range(&job.namespace, range, MAX_RESULT_BYTES)).await?;
        let full = v1::JobResult::decode(encoded).map_err(|error| {
            self.own_error(&Status::data_loss(format!(
                "the result of job {} is corrupt: {error}",
                job.job_id
            )))
        })?;
        job.result = Some(full);
        Ok(())
    }

    /// Reads data of a job, such as its attachment, into memory. It may have up to 1 GiB.
    pub async fn read_job_data(&self, namespace: &str, data: &v1::JobData) -> Result<Bytes, ClientError> {
        match &data.blob {
            Some(range) => Box::pin(self.read_range(namespace, range, MAX_DATA_BYTES)).await,
            None => Ok(data.content.clone()),
        }
    }

    /// Uploads the parts as one blob, unless the namespace has it. Returns its digest.
    async fn store_pack(&self, namespace: &str, parts: Vec<Bytes>) -> Result<String, ClientError> {
        let hashed = parts.clone();
        let hash = move || {
            let mut hash = Context::new(&SHA256);
            for part in hashed {
                hash.update(&part);
            }
            format_digest(hash.finish())
        };
        let digest = tokio::task::spawn_blocking(hash).await;
        let digest = digest.map_err(|error| self.own_error(&Status::cancelled(error.to_string())))?;
        let keep = v1::KeepBlobsRequest { namespace: namespace.to_owned(), names: vec![digest.clone()] };
        if self.keep_blobs(keep).await?.blobs.contains_key(&digest) {
            return Ok(digest);
        }
        let start = v1::UploadBlobStart {
            namespace: namespace.to_owned(),
            digest,
            size_bytes: Some(parts.iter().map(|part| part.len() as u64).sum()),
            ..Default::default()
        };
        match self.upload_blob_from(start, || stream::iter(parts.clone().into_iter().map(Ok))).await {
            Ok(blob) => Ok(blob.digest),
            Err(UploadError::Client(error)) => Err(error),
            Err(UploadError::Source(error)) => Err(self.own_error(&error.into())),
        }
    }

    async fn read_range(
        &self,
        namespace: &str,
        range: &v1::BlobRange,
        limit: u64,
    ) -> Result<Bytes, ClientError> {
        let v1::BlobRange { digest, offset, length } = range;
        let request = v1::DownloadBlobRequest {
            namespace: namespace.to_owned(),
            digest: digest.clone(),
            offset: *offset,
        };
        let mut download = self.download_blob(request).await?;
        let rest = download.size().saturating_sub(*offset);
        let length = length.unwrap_or(rest);
        if length > rest.min(limit) {
            return Err(self.own_error(&Status::out_of_range(format!(
                "cannot read {length} bytes of blob {digest}: it has {rest} after the offset, and the limit is {limit}"
            ))));
        }
        let length = length as usize;
        let mut data = BytesMut::with_capacity(length);
        while data.len() < length
            && let Some(chunk) = download.next().await?
        {
            data.extend_from_slice(&chunk[..chunk.len().min(length - data.len())]);
        }
        Ok(data.freeze())
    }

    /// An error that the client has found itself.
    fn own_error(&self, status: &Status) -> ClientError {
        ClientError::refused(&self.server(0).address, status)
    }
}

/// At least what the cluster counts. It is exact for a request that an older cluster accepts, which must stay inline.
fn inline_bytes(request: &v1::SubmitJobRequest) -> usize {
    let Some(task) = &request.task else { return 0 };
    if job_feature(request).is_some() {
        return request.encoded_len() + DEFAULTS_BYTES;
    }
    let files = task.files.iter().map(|file| file.path.len() + file.content.len());
    task.command.iter().map(String::len).chain(files).sum::<usize>() + task.stdin.len() + task.user.len()
}

/// The inputs, in groups that change independently of each other from one job to the next.
fn groups(request: &mut v1::SubmitJobRequest) -> Vec<Vec<Input<'_>>> {
    fn of_data(data: &mut v1::JobData) -> Input<'_> {
        (&mut data.content, &mut data.blob)
    }

    fn of_file(file: &mut v1::JobFile) -> Input<'_> {
        (&mut file.content, &mut file.blob)
    }
    let Some(task) = &mut request.task else { return Vec::new() };
    let cases = task.cases.iter_mut().flat_map(|case| case.stdin.iter_mut().chain(&mut case.expected_output));
    let programs = task.checker.iter_mut().chain(&mut task.interactor);
    vec![
        cases.map(of_data).chain([(&mut task.stdin, &mut task.stdin_blob)]).collect(),
        programs.flat_map(|program| &mut program.files).map(of_file).collect(),
        task.files.iter_mut().map(of_file).collect(),
        request.attachment.iter_mut().map(of_data).collect(),
    ]
}

/// Splits the inputs that are worth moving into the contents of blobs.
fn packs(mut group: Vec<Input<'_>>) -> Vec<Vec<Input<'_>>> {
    group.retain(|(content, blob)| content.len() >= MIN_INPUT_BYTES && blob.is_none());
    if group.iter().map(|(content, _)| content.len()).sum::<usize>() < MIN_GROUP_BYTES {
        return Vec::new();
    }
    let mut packs = Vec::<Vec<_>>::new();
    let mut size = 0;
    for input in group {
        let (content, _) = &input;
        let length = content.len();
        size += length;
        match packs.last_mut() {
            Some(pack) if size <= PACK_BYTES => pack.push(input),
            _ => {
                size = length;
                packs.push(vec![input]);
            }
        }
    }
    packs
}

fn explain_missing_store(mut error: ClientError, size: usize) -> ClientError {
    if let ClientError::Refused(refusal) = &mut error
        && refusal.known_reason() == Reason::NoVolumeStore
    {
        refusal.message = format!(
            "the job has {size} bytes of input, and a cluster without a volume store accepts at most \
             {MAX_INLINE_BYTES}; start the control nodes with --volume-store URL"
        );
    }
    error
}
