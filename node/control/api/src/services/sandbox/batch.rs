//! `BatchCreateSandboxes`: all or nothing.

use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{BatchSandbox, Outcome, SandboxName};
use tonic::Status;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::sandbox::{self as convert, many};
use crate::services::status::{fault, rejected, wait};

impl Api {
    /// Creates all sandboxes of a batch, or none.
    pub(in crate::services) async fn create_batch(
        &self,
        mut wire: v1::BatchCreateSandboxesRequest,
        call: Call,
    ) -> Result<v1::BatchCreateSandboxesResponse, Status> {
        self.seal_batch(&mut wire)?;
        let request = many::batch(wire, call.actor, &self.parts().retention).map_err(rejected)?;
        let namespace = request.command.namespace().ok_or_else(|| fault("the batch has no namespace"))?;
        let id = request.id.as_ref().map(|caller| caller.id.clone());
        let Outcome::Batch { sandboxes, revision, at, duplicate } =
            self.submit(request, call.deadline).await?
        else {
            return Err(fault("unexpected outcome for a batch"));
        };
        // The outcome identifies the sandboxes, and this replica has their status. They exist even if this
        // wait fails.
        let replica = self.parts().raft.replica();
        let reached = self.parts().stop.run_until_cancelled(replica.wait_revision(at, call.deadline)).await;
        let view = reached.unwrap_or(Err(WaitError::Stopped));
        let view = view.map_err(|error| wait(error, at).with_request_id(id.as_ref()).status())?;
        let convert_one = |one: &BatchSandbox| {
            if let Some(sandbox) = view.state.sandbox(&one.id) {
                return convert::sandbox(sandbox, &view.state);
            }
            let name = SandboxName { namespace: namespace.clone(), name: one.name.clone() };
            convert::gone_named(&one.id, &name, one.created)
        };
        Ok(v1::BatchCreateSandboxesResponse {
            header: Some(self.header_written(view.revision())),
            sandboxes: sandboxes.iter().map(convert_one).collect(),
            revision,
            duplicate,
        })
    }
}
