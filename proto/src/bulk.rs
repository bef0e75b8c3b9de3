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
