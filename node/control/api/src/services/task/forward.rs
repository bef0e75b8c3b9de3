//! `ForwardPort`: carries one TCP connection to a port of a sandbox.

use std::future::ready;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::forward_port_request::Message;
use tonic::{Status, Streaming};

use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::exec::checked;
use crate::services::convert::invalid;
use crate::services::status::rejected;

impl Api {
    /// Responds once the port has accepted the connection.
    pub(in crate::services) async fn forward(
        &self,
        mut inbound: Streaming<v1::ForwardPortRequest>,
        call: &Call,
    ) -> Result<BoxStream<'static, Result<v1::ForwardPortResponse, Status>>, Status> {
        let first = self.first_message(&mut inbound).await?;
        let Some(Message::Open(v1::OpenForward { r#ref, port })) = first.and_then(|first| first.message)
        else {
            return Err(rejected(invalid("open", "must be the first message")));
        };
        checked(|fields| _ = fields.port("open.port", port)).map_err(rejected)?;
        let task = self.start_task(call, r#ref, Task::Connect(v1::ConnectTask { port })).await?;
        self.feed(inbound, task.input, |request| match request.map(|request| request.message) {
            Some(Some(Message::Data(data))) => Ok(Some(Input::Stdin(data))),
            Some(Some(Message::Open(_))) => Err(rejected(invalid("open", "must be only the first message"))),
            Some(None) => Ok(None),
            None => Ok(Some(Input::EndOfStdin(v1::EndOfInput {}))),
        });
        let later = task.outputs.try_filter_map(|output| ready(Ok(response(output))));
        Ok(stream::iter([Ok(v1::ForwardPortResponse::default())]).chain(later).boxed())
    }
}

fn response(output: Output) -> Option<v1::ForwardPortResponse> {
    match output {
        Output::Stdout(data) => Some(v1::ForwardPortResponse { data, end: false }),
        Output::EndOfStdout(_) => Some(v1::ForwardPortResponse { end: true, ..Default::default() }),
        // Acknowledgements delay the tunnel's own keepalive messages, so they become such messages too.
        Output::StdinTaken(_) => Some(v1::ForwardPortResponse::default()),
        _ => None,
    }
}
