//! Checks the secrets of a request and replaces them with sealed text, before the request becomes a command.

use std::collections::BTreeMap;
use std::sync::Arc;

use sandkeeper_control_leader::secrets::Keys;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::limits::check_program;
use sandkeeper_statemachine::{Label, SandboxRef, StreamKey};
use tonic::Status;
use uuid::Uuid;

use super::Api;
use super::call::Call;
use super::convert::sandbox::target::only_sandbox_ref;
use super::convert::{Fields, MAX_REQUEST_BYTES, invalid};
use super::status::{Problem, rejected};

type Variables = BTreeMap<String, String>;

impl Api {
    pub(super) fn seal_create(&self, wire: &mut v1::CreateSandboxRequest) -> Result<(), Status> {
        self.check_interception([&*wire])?;
        self.seal("secret_envs", &mut wire.secret_envs, &wire.namespace, &wire.request_id)
    }

    pub(super) fn seal_template(
        &self,
        spec: Option<&mut v1::CreateSandboxRequest>,
        target: Option<&v1::TemplateRef>,
        request_id: &str,
    ) -> Result<(), Status> {
        self.check_interception(spec.as_deref())?;
        let namespace = target.map_or("", |target| &target.namespace);
        spec.map_or(Ok(()), |spec| {
            self.seal("spec.secret_envs", &mut spec.secret_envs, namespace, request_id)
        })
    }

    pub(super) fn seal_job(&self, wire: &mut v1::SubmitJobRequest) -> Result<(), Status> {
        self.check_interception(&wire.sandbox)?;
        let secrets = &mut wire.sandbox.get_or_insert_default().secret_envs;
        self.seal("sandbox.secret_envs", secrets, &wire.namespace, &wire.request_id)
    }

    pub(super) fn seal_build(&self, wire: &mut v1::StartBuildRequest) -> Result<(), Status> {
        self.check_interception(wire.sandbox.iter().chain(&wire.template_spec))?;
        let build = wire.r#ref.get_or_insert_default();
        let Some(spec) = &mut wire.template_spec else { return Ok(()) };
        self.seal("template_spec.secret_envs", &mut spec.secret_envs, &build.namespace, &build.build_id)
    }

    pub(super) fn seal_batch(&self, wire: &mut v1::BatchCreateSandboxesRequest) -> Result<(), Status> {
        self.check_interception(&wire.creates)?;
        let mut sealed_bytes = 0;
        let creates = wire.creates.iter_mut().enumerate();
        for (index, create) in creates.filter(|(_, create)| !create.secret_envs.is_empty()) {
            let field = format!("creates[{index}].secret_envs");
            self.seal(&field, &mut create.secret_envs, &wire.namespace, &wire.request_id)?;
            // Short secrets grow many times over, so this also bounds the work for one request.
            sealed_bytes += create.secret_envs.values().map(String::len).sum::<usize>();
            if sealed_bytes > MAX_REQUEST_BYTES {
                let rule = format!("must have at most {MAX_REQUEST_BYTES} bytes with its secrets encrypted");
                return Err(rejected(invalid("request", rule)));
            }
        }
        Ok(())
    }

    pub(super) fn seal_in_stream(
        &self,
        create: &mut v1::CreateSandboxRequest,
        stream: &StreamKey,
        sequence: u64,
    ) -> Result<(), Status> {
        self.check_interception([&*create])?;
        if create.secret_envs.is_empty() {
            return Ok(());
        }
        let request = format!("{} {sequence}", stream.client);
        self.seal("secret_envs", &mut create.secret_envs, stream.namespace.as_str(), &request)
    }

    pub(super) async fn seal_update(
        &self,
        wire: &mut v1::UpdateSandboxRequest,
        call: &Call,
    ) -> Result<(), Status> {
        if wire.secret_envs.is_empty() {
            return Ok(());
        }
        let wanted = only_sandbox_ref(wire.r#ref.as_ref()).map_err(rejected)?;
        let namespace = match &wanted {
            SandboxRef::Name(name) => name.namespace.clone(),
            // The namespace beside an id need not be the sandbox's, but a secret opens only in the sandbox's.
            SandboxRef::Id { namespace, .. } => {
                let read = self.read(None, call.deadline).await?;
                let found = call.scope().find(&read.state, &wanted);
                found.map_or(namespace, |sandbox| &sandbox.spec.name.namespace).clone()
            }
        };
        self.seal("secret_envs", &mut wire.secret_envs, namespace.as_str(), &wire.request_id)
    }

    fn seal(
        &self,
        field: &str,
        secrets: &mut Variables,
        namespace: &str,
        request: &str,
    ) -> Result<(), Status> {
        if secrets.is_empty() {
            return Ok(());
        }
        let mut fields = Fields::default();
        for violation in check_program(&[], secrets, "").err().into_iter().flatten() {
            fields.refuse(field, violation.description);
        }
        fields.done().map_err(rejected)?;
        let keys = self.secret_keys()?;
        let default = Label::default_name();
        let namespace = if namespace.is_empty() { default.as_str() } else { namespace };
        // A request without an id cannot be retried, so its secrets need not match any others.
        let request = if request.is_empty() { Uuid::new_v4().to_string() } else { request.to_owned() };
        for (name, value) in secrets {
            *value = keys.seal(namespace, &request, name, value);
        }
        Ok(())
    }

    /// The key of the interception authority is stored encrypted, so a sandbox that trusts it needs a secrets key.
    fn check_interception<'a>(
        &self,
        creates: impl IntoIterator<Item = &'a v1::CreateSandboxRequest>,
    ) -> Result<(), Status> {
        let mut options = creates.into_iter().filter_map(|create| create.options.as_deref());
        if options.any(|options| options.egress_intercept || !options.egress_headers.is_empty()) {
            self.secret_keys()?;
        }
        Ok(())
    }

    pub(super) fn secret_keys(&self) -> Result<Arc<Keys>, Status> {
        self.parts().secrets.keys().ok_or_else(|| self.no_key())
    }

    fn no_key(&self) -> Status {
        let text = format!(
            "cannot encrypt secrets: control node {} has no secrets key; create one with `openssl rand -base64 32`, \
             and give every control node a file with that key in --secrets-key-file",
            self.node_name()
        );
        Problem::new(Reason::NoSecretsKey, text).status()
    }
}
