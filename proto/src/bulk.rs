//! Separates the data of a byte stream from its message, so that it is sent without a copy.

use prost::Message;
use prost::bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};
pub use sandkeeper_transport::bulk::Tail;

use crate::v1;
use crate::v1::exec_input::Input;
use crate::v1::exec_output::Output;

/// Less data is copied, which is cheaper than sending it separately.
const MIN_TAIL_BYTES: usize = 16 * 1024;

/// A message that can carry the data of a byte stream.
pub trait Bulk: Message {
    /// Removes large data. The encoding of the rest, followed by the tail, decodes as the original message.
    fn take_tail(&mut self) -> Option<Tail>;
}

/// Makes `inner` the content of the field with this number.
fn nest(number: u32, inner: Tail) -> Tail {
    let mut keys = Vec::with_capacity(16);
    encode_key(number, WireType::LengthDelimited, &mut keys);
    encode_varint(inner.encoded_len() as u64, &mut keys);
    keys.extend(inner.keys);
    Tail { keys, data: inner.data }
}

fn take_data(number: u32, data: &mut Bytes) -> Option<Tail> {
    let is_large = data.len() >= MIN_TAIL_BYTES;
    is_large.then(|| nest(number, Tail { keys: Vec::new(), data: std::mem::take(data) }))
}

/// Takes the tail of an optional field. The field is removed if nothing else is left of it.
fn take_field<M: Bulk>(number: u32, field: &mut Option<M>) -> Option<Tail> {
    let tail = field.as_mut()?.take_tail()?;
    field.take_if(|rest| rest.encoded_len() == 0);
    Some(nest(number, tail))
}

impl Bulk for v1::ExecOutput {
    fn take_tail(&mut self) -> Option<Tail> {
        let tail = match self.output.as_mut()? {
            Output::Stdout(data) => take_data(2, data)?,
            Output::Stderr(data) => take_data(3, data)?,
            _ => return None,
        };
        self.output = None;
        Some(tail)
    }
}

impl Bulk for v1::ExecInput {
    fn take_tail(&mut self) -> Option<Tail> {
        let Input::Stdin(data) = self.input.as_mut()? else { return None };
        let tail = take_data(1, data)?;
        self.input = None;
        Some(tail)
    }
}

impl Bulk for v1::RunTaskResponse {
    fn take_tail(&mut self) -> Option<Tail> {
        take_field(3, &mut self.output)
    }
}

impl Bulk for v1::CallerFrame {
    fn take_tail(&mut self) -> Option<Tail> {
        take_field(2, &mut self.input)
    }
}

impl Bulk for v1::TunnelUp {
    fn take_tail(&mut self) -> Option<Tail> {
        take_field(2, &mut self.output).or_else(|| Some(nest(5, self.frame.as_mut()?.take_tail()?)))
    }
}

impl Bulk for v1::TunnelDown {
    fn take_tail(&mut self) -> Option<Tail> {
        take_field(1, &mut self.input).or_else(|| take_field(2, &mut self.frame))
    }
}

/// [`Bulk::take_tail`] for an item of a stream of responses.
pub fn take_response_tail<M: Bulk>(response: &mut tonic::Result<M>) -> Option<Tail> {
    response.as_mut().ok()?.take_tail()
}

#[cfg(test)]
mod tests {
    use sandkeeper_transport::bulk::{Bypass, complete_request};
    use tonic::Streaming;
    use tonic::body::Body;
    use tonic::codec::EncodeBody;
    use tonic::codegen::http::Request;
    use tonic::codegen::tokio_stream::{self, StreamExt as _};

    use super::*;
    use crate::codec::Protobuf;

    fn output(kind: fn(Bytes) -> Output, bytes: usize) -> Option<v1::ExecOutput> {
        Some(v1::ExecOutput { output: Some(kind(vec![7; bytes].into())) })
    }

    fn framed(sequence: u64, bytes: usize) -> v1::TunnelUp {
        let frame =
            v1::RunTaskResponse { sequence, output: output(Output::Stdout, bytes), ..Default::default() };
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
            assert_rejoins(&v1::TunnelUp { output: output(kind, MIN_TAIL_BYTES), ..Default::default() });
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
            let messages = bypass.divert(Box::pin(tokio_stream::iter(sent.clone())), Bulk::take_tail);
            let encoder = Protobuf::<v1::TunnelUp, ()>::default();
            let mut request =
                Request::new(Body::new(EncodeBody::new_client(encoder, messages.map(Ok), None, None)));
            request.extensions_mut().insert(bypass);
            let body = if is_completed { complete_request(request) } else { request }.into_body();
            let received = Streaming::new_request(Protobuf::<(), v1::TunnelUp>::default(), body, None, None);
            assert!(received.collect::<Result<Vec<_>, _>>().await.unwrap() == sent);
        }
    }
}
