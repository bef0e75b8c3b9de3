//! Calls any RPC by its descriptor, with messages in JSON.

use std::sync::LazyLock;

use cluster_tests::{LONG, Raw, Refused};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status};

/// The descriptors of the API. Decoding them is slow.
pub static POOL: LazyLock<DescriptorPool> = LazyLock::new(sandkeeper_proto::descriptor_pool);

/// Everything that a call returned.
#[derive(Debug)]
pub struct Reply {
    /// The response messages, or the events of a watch.
    pub messages: Vec<Value>,
    /// The final status, unless it is OK.
    pub error: Option<Value>,
}

impl Reply {
    /// The reason of the error, also if a create stream returned it as a message.
    pub fn reason(&self) -> Option<&str> {
        let refusals = self.messages.iter().filter_map(|message| message.pointer("/answer/refusal"));
        self.error.iter().chain(refusals).next().map(|error| error["reason"].as_str().unwrap())
    }

    pub fn text(&self) -> String {
        json!([self.messages, self.error]).to_string()
    }
}

/// Sends `requests` and reads the responses. A watch is read up to the revision `head`.
pub async fn call(raw: &Raw, method: &MethodDescriptor, requests: &[Value], head: u64) -> Reply {
    let decode = |request| DynamicMessage::deserialize(method.input(), request).unwrap();
    let requests = Request::new(futures::stream::iter(requests.iter().map(decode).collect::<Vec<_>>()));
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let mut messages = Vec::new();
    let exchange = async {
        let mut client = Grpc::new(raw.transport());
        client.ready().await.unwrap();
        // On the wire, a unary call is a stream with one message.
        let responses = client.streaming(requests, path.parse().unwrap(), Dynamic(method.output())).await;
        let mut responses = responses?.into_inner();
        while let Some(response) = responses.message().await? {
            let response = serde_json::to_value(&response).unwrap();
            if method.name() != "WatchEvents" {
                messages.push(response);
                if method.name() == "WatchFiles" {
                    break;
                }
                continue;
            }
            messages.extend(response["events"].as_array().into_iter().flatten().cloned());
            if response["revision"].as_str().unwrap().parse::<u64>().unwrap() >= head {
                break;
            }
        }
        Ok::<_, Status>(())
    };
    let ended = timeout(LONG, exchange).await.unwrap_or_else(|_| panic!("{path} did not end"));
    let error = ended.err().map(|status| {
        let Refused { code, message, reason, metadata, fields, .. } = Refused::new(&path, &status);
        let metadata: std::collections::BTreeMap<_, _> = metadata.into_iter().collect();
        json!({"code": format!("{code:?}"), "message": message, "reason": reason, "metadata": metadata, "fields": fields})
    });
    Reply { messages, error }
}

/// The codec for responses of one type.
#[derive(Clone)]
struct Dynamic(MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        DynamicMessage::decode(self.0.clone(), buffer)
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}
