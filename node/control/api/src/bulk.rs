//! Responses whose data is sent without a copy.

use futures::stream::BoxStream;
use sandkeeper_proto::bulk::{Bulk, take_response_tail};
use sandkeeper_transport::bulk::Bypass;
use tonic::{Response, Status};

type Responses<M> = BoxStream<'static, Result<M, Status>>;

pub(crate) fn response<M: Bulk + 'static>(messages: Responses<M>) -> Response<Responses<M>> {
    let bypass = Bypass::default();
    let mut response = Response::new(bypass.divert(messages, take_response_tail));
    response.extensions_mut().insert(bypass);
    response
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::{StreamExt as _, TryStreamExt as _, stream};
    use prost::Message as _;
    use sandkeeper_proto::bulk::Tail;
    use sandkeeper_proto::v1::exec_input::Input;
    use sandkeeper_proto::v1::exec_output::Output;
    use sandkeeper_proto::{Verbatim, v1};
    use sandkeeper_transport::bulk::complete_request;
    use tonic::Streaming;
    use tonic::body::Body;
    use tonic::codec::EncodeBody;
    use tonic::codegen::http::Request;

    use super::*;

    const MIN_TAIL_BYTES: usize = 16 * 1024;

    fn output(kind: fn(Bytes) -> Output, bytes: usize) -> v1::ExecOutput {
        v1::ExecOutput { output: Some(kind(vec![7; bytes].into())) }
    }

    fn framed(sequence: u64, bytes: usize) -> v1::TunnelUp {
        let frame = v1::RunTaskResponse {
            sequence,
            output: Some(output(Output::Stdout, bytes)),
            ..Default::default()
        };
        v1::TunnelUp { frame: Some(Box::new(frame)), ..Default::default() }
    }

    #[track_caller]
    fn assert_rejoins<M: Bulk + Clone + Default + PartialEq>(whole: &M) {
        let mut rest = whole.clone();
        let Tail { keys, data } = rest.take_tail().unwrap();
        assert_eq!(data.len(), MIN_TAIL_BYTES);
        let joined = [&rest.encode_to_vec()[..], &keys, &data].concat();
        assert!(M::decode(&joined[..]).unwrap() == *whole);
    }

    #[test]
    fn the_rest_and_the_tail_decode_as_the_message() {
        let input = Some(v1::ExecInput { input: Some(Input::Stdin(vec![7; MIN_TAIL_BYTES].into())) });
        let frame =
            v1::CallerFrame { sequence: 3, acknowledged: 9, input: input.clone(), ..Default::default() };
        assert_rejoins(&v1::TunnelDown { input, frame: None });
        assert_rejoins(&v1::TunnelDown { input: None, frame: Some(frame) });
        assert_rejoins(&framed(5, MIN_TAIL_BYTES));
        for kind in [Output::Stdout, Output::Stderr] {
            assert_rejoins(&v1::TunnelUp {
                output: Some(output(kind, MIN_TAIL_BYTES)),
                ..Default::default()
            });
        }
        let mut small = framed(5, MIN_TAIL_BYTES - 1);
        assert!(small.take_tail().is_none() && small == framed(5, MIN_TAIL_BYTES - 1));
    }

    #[tokio::test]
    async fn a_stream_arrives_whole_with_and_without_its_bypass() {
        let sizes = [0, 100_000, 100_000, 1, 10, 300_000, 16_000, 16_000, 16_000, 20_000];
        let sent: Vec<_> = (1..).zip(sizes).map(|(sequence, bytes)| framed(sequence, bytes)).collect();
        for is_completed in [true, false] {
            let bypass = Bypass::default();
            let messages = bypass.divert(stream::iter(sent.clone()).boxed(), Bulk::take_tail);
            let encoded = messages.map(|message| Ok(Bytes::from(message.encode_to_vec())));
            let mut request = Request::new(Body::new(EncodeBody::new_client(Verbatim, encoded, None, None)));
            request.extensions_mut().insert(bypass);
            let body = if is_completed { complete_request(request) } else { request }.into_body();
            let received = Streaming::new_request(Verbatim, body, None, None);
            let received = received.map_ok(|bytes| v1::TunnelUp::decode(bytes).unwrap());
            assert!(received.try_collect::<Vec<_>>().await.unwrap() == sent);
        }
    }
}
