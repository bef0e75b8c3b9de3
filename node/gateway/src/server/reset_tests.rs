//! An HTTP/2 request body that is cut short must fail. An aborted upload would otherwise replace a file with a part of its
//! content.

use std::future::pending;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::Response;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, duplex};
use tokio::sync::mpsc;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len().try_into().unwrap(), kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Reads a body without a length that consists of "part" and then `ending`.
async fn received(ending: &[u8]) -> Result<Bytes, axum::Error> {
    let (mut client, server) = duplex(4096);
    let (sender, mut requests) = mpsc::channel(1);
    let service = service_fn(move |request: Request<Incoming>| {
        sender.try_send(request.map(Body::new)).unwrap();
        pending::<Result<Response, !>>()
    });
    tokio::spawn(async move { super::http(1).serve_connection(TokioIo::new(server), service).await });
    let start = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &[]),
        // POST, http and / in HPACK's static table.
        frame(HEADERS, END_HEADERS, 1, &[0x83, 0x86, 0x84]),
        frame(DATA, 0, 1, b"part"),
    ];
    client.write_all(&start.concat()).await.unwrap();
    let body = requests.recv().await.unwrap().into_body();
    client.write_all(ending).await.unwrap();
    Ok(body.collect().await?.to_bytes())
}

#[tokio::test]
async fn a_reset_without_an_error_code_is_not_the_end_of_a_body() {
    let end = frame(DATA, END_STREAM, 1, &[]);
    let reset = frame(RST_STREAM, 0, 1, &[0; 4]);
    received(&reset).await.unwrap_err();
    let trailers = frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\0\x01a\x01b");
    for ending in [end.clone(), trailers, [end, reset].concat()] {
        assert_eq!(received(&ending).await.unwrap(), "part");
    }
}
