//! Templates: decoding their requests, encoding them, and pages of them.

use std::collections::BTreeMap;
use std::ops::Bound;

use prost::Message;
use sandkeeper_control_wire::{duration, egress, resources, wire_options, wire_probe};
use sandkeeper_proto::v1::create_sandbox_request::Expiry as WireExpiry;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{
    Actor, Command, Expiry, InstanceSpec, MemorySnapshot, NamedTemplate, OwnedVolume, PoolStatus, Rejection,
    Request, RequestId, State, TemplateAction, TemplateCommand, TemplateName, TemplateSpec, TextMap,
    Timestamp, WarmRange,
};
use uuid::Uuid;

use super::paging::{Page, PageSizes, Paging};
use super::sandbox::wire_failure_policy;
use super::sandbox::{create, network, options};
use super::{Fields, Retention, non_zero};

const PAGE_SIZES: PageSizes = PageSizes { default: 100, max: 500 };
/// A page ends with the template that exceeds this size, so that it fits gRPC's default limit of 4 MiB.
const PAGE_BYTES: usize = 3 * 1024 * 1024;

fn template_ref(fields: &mut Fields, wire: Option<&v1::TemplateRef>) -> TemplateName {
    let (namespace, name) = wire.map_or(("", ""), |wire| (&wire.namespace, &wire.name));
    TemplateName {
        namespace: fields.label_or_default("ref.namespace", namespace),
        name: fields.label("ref.name", name),
    }
}

/// Decodes a request that has only a reference.
pub(crate) fn only_template_ref(wire: Option<&v1::TemplateRef>) -> Result<TemplateName, Rejection> {
    let mut fields = Fields::default();
    let name = template_ref(&mut fields, wire);
    fields.done().map(|()| name)
}

fn command(
    (request_id, target): (&str, Option<&v1::TemplateRef>),
    actor: Actor,
    retention: &Retention,
    decode: impl FnOnce(&mut Fields) -> TemplateAction,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let id = Some(retention.caller_id(&mut fields, request_id));
    let command = TemplateCommand { name: template_ref(&mut fields, target), action: decode(&mut fields) };
    fields.done().map(|()| Request { actor, id, command: Command::Template(Box::new(command)) })
}

/// Decodes a create whose secrets are sealed.
pub(crate) fn create(
    wire: &v1::CreateTemplateRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    command((&wire.request_id, wire.r#ref.as_ref()), actor, retention, |fields| {
        fields.size(wire);
        let max = if wire.warm_max == 0 { wire.warm_min } else { wire.warm_max };
        TemplateAction::Create {
            spec: spec(fields, wire.spec.clone()),
            warm: WarmRange { min: wire.warm_min, max },
        }
    })
}

/// Decodes an update whose secrets are sealed.
pub(crate) fn update(
    wire: &v1::UpdateTemplateRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    command((&wire.request_id, wire.r#ref.as_ref()), actor, retention, |fields| {
        fields.size(wire);
        let paths = wire.update_mask.as_ref().map_or(&[][..], |mask| &mask.paths);
        let is_known = |path: &String| ["spec", "warm_min", "warm_max"].contains(&path.as_str());
        let rule = "must list the fields to change: any of spec, warm_min, warm_max";
        fields.require(!paths.is_empty() && paths.iter().all(is_known), "update_mask", rule);
        let is_masked = |field: &str| paths.iter().any(|path| path == field);
        let rule = "requires spec in the update mask";
        fields.require(is_masked("spec") || wire.keep_secret_envs.is_empty(), "keep_secret_envs", rule);
        TemplateAction::Update {
            expected_revision: non_zero(wire.expected_revision),
            spec: is_masked("spec").then(|| spec(fields, wire.spec.clone())),
            keep_secrets: wire.keep_secret_envs.iter().map(Into::into).collect(),
            warm_min: is_masked("warm_min").then_some(wire.warm_min),
            warm_max: is_masked("warm_max").then_some(wire.warm_max),
        }
    })
}

pub(crate) fn share(
    wire: &v1::ShareTemplateRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    command((&wire.request_id, wire.r#ref.as_ref()), actor, retention, |_| TemplateAction::Share(wire.shared))
}

pub(crate) fn delete(
    wire: &v1::DeleteTemplateRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    command((&wire.request_id, wire.r#ref.as_ref()), actor, retention, |_| TemplateAction::Delete)
}

pub(super) fn spec(fields: &mut Fields, wire: Option<v1::CreateSandboxRequest>) -> TemplateSpec {
    fields.require(wire.is_some(), "spec", "must be set");
    let wire = wire.unwrap_or_default();
    let mut own = Fields::default();
    for (field, is_set) in [
        ("request_id", !wire.request_id.is_empty()),
        ("namespace", !wire.namespace.is_empty()),
        ("name", !wire.name.is_empty()),
        ("mode", wire.mode != 0),
        ("expire_time", matches!(wire.expiry, Some(WireExpiry::ExpireTime(_)))),
        ("wait_for_capacity", wire.wait_for_capacity),
        ("capacity_timeout", wire.capacity_timeout.is_some()),
        ("queue_timeout", wire.queue_timeout.is_some()),
        ("volumes", !wire.volumes.is_empty()),
        ("template", !wire.template.is_empty()),
    ] {
        own.require(!is_set, field, "cannot be part of a template; set it when you create a sandbox");
    }
    let named = v1::CreateSandboxRequest { name: "template".to_owned(), ..wire };
    let create = create::decode(&mut own, named, RequestId::Uuid(Uuid::nil()));
    fields.merge("spec.", own);
    let (home, disk) = create.volumes.map_or((None, None), |volumes| (volumes.home, volumes.disk));
    TemplateSpec {
        instance: InstanceSpec {
            template: create.spec.template,
            lifecycle: create.spec.lifecycle,
            read_only_root: create.spec.read_only_root,
            home,
            disk,
        },
        labels: create.labels,
        ttl: if let Some(Expiry::After(ttl)) = create.expiry { Some(ttl) } else { None },
        failure_policy: create.failure_policy,
        recovery_timeout_seconds: create.recovery_timeout_seconds,
    }
}

/// Encodes a template.
pub(crate) fn template(template: &NamedTemplate, pool: PoolStatus) -> v1::Template {
    let secrets = template.spec.instance.template.secrets.iter().flat_map(TextMap::iter);
    v1::Template {
        namespace: template.name.namespace.to_string(),
        name: template.name.name.to_string(),
        spec: Some(wire_spec(&template.spec)),
        secret_env_names: secrets.map(|(name, _)| name.to_owned()).collect(),
        envs_redacted: false,
        shared: template.shared.is_some(),
        warm_min: template.warm.min,
        warm_max: template.warm.max,
        create_timestamp: template.created.0,
        revision: template.revision,
        image_digest: sandkeeper_control_wire::image_digest(&template.spec.instance.template),
        pool: Some(v1::WarmPoolStatus {
            target: pool.target,
            ready: pool.ready,
            starting: pool.starting,
            hits: template.hits,
            misses: template.misses,
            failures: pool.failures,
            problem: pool.problem,
            retry_time: pool.retry_at.map_or(0, |time| time.0),
            memory_snapshot: match pool.memory_snapshot {
                None => "",
                Some(MemorySnapshot::Ready) => "ready",
                Some(_) => "building",
            }
            .to_owned(),
        }),
    }
}

/// The inverse of [`spec`], without the secrets. Clients edit it and send it back, so it must lose nothing else.
fn wire_spec(spec: &TemplateSpec) -> v1::CreateSandboxRequest {
    let InstanceSpec { template, lifecycle, read_only_root, home, disk } = &spec.instance;

    let owned = |volume: &OwnedVolume| v1::OwnedVolume {
        size_bytes: volume.size_bytes.unwrap_or_default(),
        from_snapshot: volume.from.as_ref().map_or_default(ToString::to_string),
    };
    v1::CreateSandboxRequest {
        image: template.image.clone(),
        command: template.command.clone(),
        args: template.args.clone(),
        envs: (&template.envs).into(),
        working_dir: template.working_dir.clone(),
        exposed_ports: template.ports.iter().map(|port| i32::from(*port)).collect(),
        resources: Some(resources(template.resources)),
        pool_ref: template.pool.to_string(),
        labels: (&spec.labels).into(),
        expiry: spec.ttl.map(|ttl| WireExpiry::Ttl(duration(ttl))),
        failure_policy: wire_failure_policy(spec.failure_policy).into(),
        recovery_timeout_seconds: spec.recovery_timeout_seconds,
        agent_selector: (&template.agent_selector).into(),
        network: network::requested_mode(&template.network),
        host_ports: network::requested_host_ports(&template.network),
        readiness: lifecycle.readiness.as_deref().map(wire_probe),
        start_timeout: lifecycle.start_timeout.map(duration),
        termination_grace: lifecycle.termination_grace.map(duration),
        read_only_root: *read_only_root,
        runtime_class: template.runtime_class.as_deref().unwrap_or_default().to_owned(),
        home: home.as_ref().map(owned),
        disk: disk.as_ref().map(owned),
        no_init: template.options().no_init,
        no_memory_snapshot: !template.options().allows_memory_snapshot(),
        allow_setuid: template.options().allow_setuid,
        egress: egress(template.options()),
        idle: template.options().idle.map(options::idle),
        options: wire_options(template.options()),
        request_id: String::new(),
        namespace: String::new(),
        name: String::new(),
        mode: 0,
        wait_for_capacity: false,
        capacity_timeout: None,
        volumes: Vec::new(),
        secret_envs: BTreeMap::new(),
        template: String::new(),
        template_namespace: String::new(),
        queue_timeout: None,
    }
}

/// A decoded `ListTemplatesRequest`.
pub(crate) struct TemplateQuery {
    paging: Paging<TemplateName>,
    labels: TextMap,
    include_shared: bool,
}

impl TemplateQuery {
    pub(crate) fn decode(wire: &v1::ListTemplatesRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let size = PAGE_SIZES.choose(&mut fields, wire.page_size);
        let paging = Paging::decode(&mut fields, &wire.namespace, size, &wire.page_token, |token| {
            let (namespace, name) = token.split_once('/')?;
            Some(TemplateName { namespace: namespace.parse().ok()?, name: name.parse().ok()? })
        });
        fields.done().map(|()| Self {
            paging,
            labels: wire.labels.clone().into(),
            include_shared: wire.include_shared,
        })
    }

    pub(crate) fn page(&self, state: &State, now: Timestamp) -> Page<v1::Template> {
        let start = if self.include_shared {
            self.paging.after.clone().map_or(Bound::Unbounded, Bound::Excluded)
        } else {
            self.paging.start(|namespace, name| TemplateName { namespace, name })
        };
        let is_own = |found: &NamedTemplate| self.paging.includes(&found.name.namespace);
        let found = state.templates_from(start).take_while(|found| self.include_shared || is_own(found));
        let found = found.filter(|found| found.shared.is_some() || is_own(found));
        let mut page = Vec::<v1::Template>::new();
        let mut bytes = 0;
        for found in found.filter(|found| found.spec.labels.includes(&self.labels)) {
            if let Some(last) = page.last().filter(|_| page.len() == self.paging.size || bytes > PAGE_BYTES) {
                let next_token = format!("{}/{}", last.namespace, last.name);
                return Page { items: page, next_token };
            }
            let encoded = template(found, state.pool_status(found, now));
            bytes += encoded.encoded_len();
            page.push(encoded);
        }
        Page { items: page, next_token: String::new() }
    }
}
