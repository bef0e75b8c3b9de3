//! Writes small files in one task, with the round trips of one.

use bytes::Bytes;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::file_operation::Operation;

use crate::client::Client;
use crate::error::ClientError;
use crate::task::{Rpc, file_task};

/// The most files of one task, and the most bytes of their paths.
const MAX_FILES: usize = 256;
const MAX_PATH_BYTES: usize = 32 * 1024;
/// The most bytes in one message.
const CHUNK_BYTES: usize = 64 * 1024;

/// Small files for [`Client::write_files`].
#[derive(Clone, Debug, Default)]
pub struct FileBatch {
    files: Vec<SmallFile>,
    content_bytes: usize,
    path_bytes: usize,
}

#[derive(Clone, Debug)]
struct SmallFile {
    path: String,
    content: Bytes,
}

impl FileBatch {
    /// The most content of a batch. It is sent before the sandbox has reported its window.
    pub const MAX_BYTES: usize = 512 * 1024;

    /// Adds a file. Returns false, and changes nothing, if it does not fit.
    #[must_use]
    pub fn push(&mut self, path: &str, content: Bytes) -> bool {
        let fits = self.files.len() < MAX_FILES
            && self.content_bytes + content.len() <= Self::MAX_BYTES
            && self.path_bytes + path.len() <= MAX_PATH_BYTES;
        if fits {
            self.content_bytes += content.len();
            self.path_bytes += path.len();
            self.files.push(SmallFile { path: path.to_owned(), content });
        }
        fits
    }

    /// The number of files.
    pub fn len(&self) -> usize {
        self.files.len()
    }

    /// Whether there is no file.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    fn inputs(&self) -> Vec<v1::ExecInput> {
        let mut inputs = Vec::new();
        for SmallFile { content, .. } in &self.files {
            inputs.extend(content.chunks(CHUNK_BYTES).map(|chunk| Input::Stdin(content.slice_ref(chunk))));
            inputs.push(Input::EndOfStdin(v1::EndOfInput {}));
        }
        inputs.into_iter().map(|input| v1::ExecInput { input: Some(input) }).collect()
    }
}

impl Client {
    /// Writes files in order, each as [`Self::write_file`] would with `options`, whose own path is ignored. The deadline
    /// applies only until the first is open.
    ///
    /// # Errors
    /// That of the first file that fails. The earlier ones are written, and the later ones are not.
    pub async fn write_files(
        &self,
        options: &v1::OpenWrite,
        batch: &FileBatch,
    ) -> Result<Vec<v1::FileInfo>, ClientError> {
        let Some((first, further)) = batch.files.split_first() else { return Ok(Vec::new()) };
        let named = |file: &SmallFile| {
            let file = v1::FileRef { path: file.path.clone(), ..options.file.clone().unwrap_or_default() };
            v1::OpenWrite { file: Some(file), ..options.clone() }
        };
        let v1::OpenWrite { file, mode, parents, append, attributes } = named(first);
        let further_paths = further.iter().map(|file| file.path.clone()).collect();
        let task = file_task(
            file,
            Operation::Write(v1::WriteOperation { mode, parents, append, attributes, further_paths }),
        );
        let mut written = match self.start_task_with(&task, Rpc::Other, &batch.inputs()).await? {
            Some(started) => Box::pin(started.outputs.merge()).await?.files,
            None => Vec::new(),
        };
        written.truncate(batch.len());
        // A node, an agent or a sandbox of an earlier release writes only the first file.
        for file in &batch.files[written.len()..] {
            let mut writer = self.write_file(named(file)).await?;
            writer.write(file.content.clone()).await?;
            written.push(writer.commit().await?.file.unwrap_or_default());
        }
        Ok(written)
    }
}
