//! Copies the bodies of HTTP/1 messages as they arrive.

use tokio::io::AsyncBufReadExt;

use super::fields::{Fields, MAX_HEAD_BYTES, TOO_LARGE, is_token, number, trim};
use super::head::{Framing, encode_fields, parse_trailers};
use super::pipe::{Pipe, PipeError};

const BAD_CHUNK: PipeError = PipeError::Invalid("the chunked encoding is not valid");
/// Servers cut longer sizes and extensions of chunks at different places.
const MAX_SIZE_DIGITS: usize = 16;
const MAX_EXTENSION_BYTES: usize = 100;

/// Copies the body of a request. No part of its framing is sent before it has been checked.
pub(super) async fn copy_request(
    pipe: &mut Pipe<'_>,
    framing: Framing,
    edit_trailers: impl FnOnce(&mut Fields),
) -> Result<(), PipeError> {
    if let Framing::Length(length) = framing {
        return pipe.copy(length).await;
    }
    loop {
        let line = read_line(pipe, false).await?;
        let (digits, extension) = split_chunk_line(line.strip_suffix(b"\r\n").ok_or(BAD_CHUNK)?);
        let size = number(digits, 16).filter(|_| digits.len() <= MAX_SIZE_DIGITS).ok_or(BAD_CHUNK)?;
        let is_plain = extension.len() <= MAX_EXTENSION_BYTES
            && extension.split(|byte| b";=".contains(byte)).skip(1).all(is_token);
        pipe.write(&[digits, if is_plain { extension } else { b"" }, b"\r\n"].concat()).await?;
        if size == 0 {
            break;
        }
        pipe.copy(size).await?;
        if read_line(pipe, false).await? != b"\r\n" {
            return Err(BAD_CHUNK);
        }
        pipe.write(b"\r\n").await?;
    }
    let text = read_trailers(pipe, false).await?;
    let mut trailers = parse_trailers(&text).map_err(PipeError::Invalid)?;
    edit_trailers(&mut trailers);
    pipe.write(&encode_fields(&trailers)).await
}

/// Copies a chunked response unchanged.
pub(super) async fn copy_chunks(pipe: &mut Pipe<'_>) -> Result<(), PipeError> {
    loop {
        let line = read_line(pipe, true).await?;
        match number(split_chunk_line(line.trim_ascii()).0, 16).ok_or(BAD_CHUNK)? {
            0 => return read_trailers(pipe, true).await.map(drop),
            size => pipe.copy(size).await?,
        }
        if !read_line(pipe, true).await?.trim_ascii().is_empty() {
            return Err(BAD_CHUNK);
        }
    }
}

/// Returns the size, and the extension with its semicolon.
fn split_chunk_line(line: &[u8]) -> (&[u8], &[u8]) {
    let (size, extension) = line.split_at(line.iter().position(|byte| *byte == b';').unwrap_or(line.len()));
    (trim(size), extension)
}

async fn read_trailers(pipe: &mut Pipe<'_>, copies: bool) -> Result<Vec<u8>, PipeError> {
    let mut text = Vec::new();
    while text.len() <= MAX_HEAD_BYTES {
        match read_line(pipe, copies).await?.as_slice() {
            b"\r\n" | b"\n" => return Ok(text),
            line => text.extend(line),
        }
    }
    Err(PipeError::Invalid(TOO_LARGE))
}

/// Reads a line with its end. If `copies`, the receiver gets it too.
async fn read_line(pipe: &mut Pipe<'_>, copies: bool) -> Result<Vec<u8>, PipeError> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        pipe.fill().await?;
        let input = pipe.from.buffer();
        let count = input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |end| end + 1);
        if line.len() + count > MAX_HEAD_BYTES {
            return Err(BAD_CHUNK);
        }
        line.extend(&input[..count]);
        if copies { pipe.copy(count as u64).await? } else { pipe.from.consume(count) }
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::http::pipe::Peer;

    /// What the receiver gets of a chunked body. `None`: the body is invalid or incomplete.
    async fn forwarded(input: &[u8], is_request: bool) -> Option<Vec<u8>> {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let mut sender = Peer::new(Box::new(Cursor::new(input.to_vec())));
        let mut receiver = Peer::new(Box::new(near));
        let mut pipe = sender.pipes(&mut receiver).up;
        if is_request {
            copy_request(&mut pipe, Framing::Chunked, |_| ()).await.ok()?;
        } else {
            copy_chunks(&mut pipe).await.ok()?;
        }
        pipe.close().await.unwrap();
        let mut output = Vec::new();
        far.read_to_end(&mut output).await.unwrap();
        Some(output)
    }

    #[test]
    fn fuzz_chunked_bodies() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let copy = |input: &[u8], is_request: bool| runtime.block_on(forwarded(input, is_request));
        let samples =
            ["1\r\na\r\n0A;b=c\r\n0123456789\r\n0\r\n\r\n", "2 ;a=\"b\"\r\n\r\n\r\n0\r\nA: b\r\n c\nD:e\n\n"];
        test_fuzz::fuzz_text!("chunked bodies", samples, |text: &str| {
            let input = text.as_bytes();
            assert!(copy(input, false).is_none_or(|response| input.starts_with(&response)));
            let Some(sent) = copy(input, true) else { return false };
            // The strict and the lenient parser agree on where the forwarded body ends.
            let pipelined = [sent.as_slice(), b"GET / HTTP/1.1\r\n\r\n"].concat();
            for is_request in [true, false] {
                assert_eq!(copy(&pipelined, is_request).as_ref(), Some(&sent), "{text:?}");
            }
            true
        });
    }
}
