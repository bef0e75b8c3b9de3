//! Reads the files of a `multipart/form-data` body in bounded memory.
//!
//! axum's parser buffers all input that is ready, and part headers of any size. It therefore gets a chunk only when it
//! cannot continue without one.

use std::pin::pin;

use axum::body::Body;
use axum::extract::multipart::{Field, MultipartError};
use axum::extract::{DefaultBodyLimit, FromRequest as _, Multipart, Request};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::{FutureExt as _, Stream};

use crate::error::ApiError;
use crate::transfer::Content;

/// How much the parser may take without returning anything. It bounds the preamble and the headers of a part.
const MAX_UNPARSED_BYTES: usize = 64 * 1024;

/// The files of a body, in order.
pub(super) struct Parts<'a> {
    parser: Multipart,
    feeder: Feeder<'a>,
}

/// One file. Read all of its content before you ask for the next.
pub(super) struct Part<C> {
    pub file_name: Option<String>,
    pub content: C,
}

struct Feeder<'a> {
    content: &'a mut Content,
    /// Holds at most one chunk.
    parser: mpsc::UnboundedSender<Result<Bytes, !>>,
}

impl<'a> Parts<'a> {
    pub(super) async fn new(content_type: HeaderValue, content: &'a mut Content) -> Result<Self, ApiError> {
        let (sender, receiver) = mpsc::unbounded();
        let mut request = Request::new(Body::from_stream(receiver));
        request.headers_mut().insert(CONTENT_TYPE, content_type);
        DefaultBodyLimit::disable().apply(&mut request);
        let parser = Multipart::from_request(request, &()).await;
        let parser = parser.map_err(|_| ApiError::invalid("Content-Type", "must have a boundary"))?;
        Ok(Self { parser, feeder: Feeder { content, parser: sender } })
    }

    pub(super) async fn next<'b>(
        &'b mut self,
    ) -> Result<Option<Part<impl Stream<Item = Result<Bytes, ApiError>> + use<'a, 'b>>>, ApiError> {
        let Self { parser, feeder } = self;
        let Some(mut field) = feeder.drive(parser.next_field()).await? else { return Ok(None) };
        if field.name() != Some("file") {
            return Err(ApiError::invalid("body", "must have only parts with the name `file`"));
        }
        let file_name = file_name(&field);
        let content = async_stream::try_stream! {
            while let Some(chunk) = feeder.drive(field.chunk()).await? {
                yield chunk;
            }
        };
        Ok(Some(Part { file_name, content }))
    }
}

impl Feeder<'_> {
    /// Completes one step of the parser.
    async fn drive<T>(
        &mut self,
        step: impl Future<Output = Result<T, MultipartError>>,
    ) -> Result<T, ApiError> {
        let mut step = pin!(step);
        let mut fed = 0;
        loop {
            if let Some(done) = step.as_mut().now_or_never() {
                return done.map_err(|error| {
                    ApiError::invalid("body", format!("is not valid multipart: {}", error.body_text()))
                });
            }
            if self.parser.is_closed() {
                return Err(ApiError::invalid("body", "ends before its last multipart boundary"));
            }
            if fed > MAX_UNPARSED_BYTES {
                let problem = format!("has multipart headers of more than {MAX_UNPARSED_BYTES} bytes");
                return Err(ApiError::invalid("body", problem));
            }
            match self.content.next().await.transpose()? {
                Some(chunk) => {
                    fed += chunk.len();
                    // The parser lives as long as this does.
                    let _ = self.parser.unbounded_send(Ok(chunk));
                }
                None => self.parser.close_channel(),
            }
        }
    }
}

/// Undoes the escapes of quotes and backslashes that HTTP clients apply.
fn file_name(field: &Field<'_>) -> Option<String> {
    field.file_name().map(|name| name.replace("%22", "\"").replace(r"\\", r"\"))
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::{TryStreamExt as _, stream};

    use super::*;

    const HEAD: &str = "--B\r\nContent-Disposition: form-data; name=\"file\"; filename=\"d/a%22\"\r\n\r\n";

    fn files(
        chunks: impl Iterator<Item = Bytes> + Send + 'static,
    ) -> Result<Vec<(String, Vec<u8>)>, ApiError> {
        let mut content = stream::iter(chunks.map(Ok)).boxed();
        block_on(async {
            let content_type = HeaderValue::from_static("multipart/form-data; boundary=B");
            let mut parts = Parts::new(content_type, &mut content).await?;
            let mut files = Vec::new();
            while let Some(part) = parts.next().await? {
                let chunks: Vec<_> = part.content.try_collect().await?;
                files.push((part.file_name.unwrap_or_default(), chunks.concat()));
            }
            Ok(files)
        })
    }

    fn split(body: &[u8], size: usize) -> std::vec::IntoIter<Bytes> {
        body.chunks(size).map(Bytes::copy_from_slice).collect::<Vec<_>>().into_iter()
    }

    #[test]
    fn parts_survive_any_split_and_must_be_complete_and_bounded() {
        let body = format!("{HEAD}\r\n-\r\r\n--\r\n{HEAD}\r\n--B--").into_bytes();
        let expected = [("d/a\"".to_owned(), b"\r\n-\r\r\n--".to_vec()), ("d/a\"".to_owned(), Vec::new())];
        for size in 1..=body.len() {
            assert_eq!(files(split(&body, size)).unwrap(), expected, "{size}");
            files(split(&body[..size - 1], 7)).unwrap_err();
        }
        let endless = split(b"--B\r\nName: ", 64).chain(std::iter::repeat(Bytes::from(vec![b'x'; 1 << 18])));
        assert!(files(endless).unwrap_err().message.contains("headers of more than"));
    }

    #[test]
    fn fuzz_multipart_bodies() {
        let samples = [format!("{HEAD}text\r\n{HEAD}\r\n--B--\r\n").into_bytes()];
        test_fuzz::fuzz!("multipart bodies", samples, |bytes: &[u8]| files(split(bytes, 16)).is_ok());
    }
}
