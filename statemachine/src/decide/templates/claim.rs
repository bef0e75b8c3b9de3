//! A create from a template: it claims a warm instance, or starts cold.

use std::borrow::Cow;
use std::sync::Arc;

use super::overrides::{can_take_on, merged};
use super::pools::DEFAULT_START_TIMEOUT;
use super::{create_of, require_no_secrets};
use crate::command::CreateSandbox;
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, SandboxCreated, Subject};
use crate::fleet::capabilities::Capabilities;
use crate::limits::check_create;
use crate::placement::{Constraints, fits_without, network_on};
use crate::rejection::Rejection;
use crate::spec::SandboxSpec;
use crate::spec::named_template::{FromTemplate, TemplateName};
use crate::spec::shared_spec::{Shape, SharedSpec, TemplateOrigin, TemplateStart};
use crate::state::{Agent, NamedTemplate, Readiness, Sandbox};
use crate::version::EGRESS_NAMES_SINCE;

/// How a create from a template starts.
struct StartPlan {
    /// The create, merged with its template.
    merged: CreateSandbox,
    start: TemplateStart,
    /// The warm instance to claim.
    instance: Option<Sandbox>,
}

impl Draft {
    pub(in crate::decide) fn create_from_template(
        &mut self,
        cause: &mut Cause,
        create: &CreateSandbox,
        from: &FromTemplate,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let own = &create.spec.name.namespace;
        let foreign = from.namespace.clone().filter(|namespace| namespace != own);
        let name =
            TemplateName { namespace: foreign.as_ref().unwrap_or(own).clone(), name: from.name.clone() };
        let template = if foreign.is_some() {
            self.foreign_template(&name, create)?
        } else {
            self.template_named(&name)?
        };
        self.check_home_of(&template)?;
        let StartPlan { merged, start, instance } = self.plan_start(&template, create, from, context)?;
        // Outdated instances go first, so that the new ones can accumulate. Their volumes may have other sizes.
        if start != TemplateStart::Customized
            && create.volumes.is_none()
            && let Some(outdated) = self.outdated_version(&template)
            && (foreign.is_none() || require_no_secrets(&name, &outdated.spec).is_ok())
            && let Ok(StartPlan { merged, instance: Some(instance), .. }) =
                self.plan_start(&outdated, create, from, context)
        {
            // A claim that is rejected adds no event, so the current version can still be tried.
            let claimed = self.claim(cause, &instance, merged);
            if claimed.is_ok() {
                return claimed;
            }
        }
        match instance {
            Some(instance) => self.claim(cause, &instance, merged),
            None if start == TemplateStart::Missed => {
                self.restore_or_boot(cause, &template, &merged, context).map(|id| self.created_outcome(&id))
            }
            None => self.add_sandbox(cause, &merged, context).map(|id| self.created_outcome(&id)),
        }
    }

    /// During a rollout, the template with what its oldest ready instance was started with.
    fn outdated_version(&self, template: &NamedTemplate) -> Option<NamedTemplate> {
        let started = &self.state().outdated_instances(template).next()?.spec;
        let mut outdated =
            NamedTemplate { version: started.template.origin.as_ref()?.version, ..template.clone() };
        let instance = &mut Arc::make_mut(&mut outdated.spec).instance;
        instance.template = SharedSpec { origin: None, volumes: None, ..(*started.template).clone() }.into();
        instance.lifecycle = started.lifecycle.clone();
        instance.read_only_root = started.read_only_root;
        instance.lifecycle.start_timeout.take_if(|timeout| *timeout == DEFAULT_START_TIMEOUT);
        Some(outdated)
    }

    /// Merges a create with its template. It changes nothing.
    fn plan_start(
        &self,
        template: &NamedTemplate,
        create: &CreateSandbox,
        from: &FromTemplate,
        context: &dyn DecisionContext,
    ) -> Result<StartPlan, Rejection> {
        let own = &create.spec.name.namespace;
        let mut base = create_of(&template.spec, template.name.clone());
        // A job with cases gets no default disk, and can use an instance that has one.
        base.spec.template_mut().job_needs = create.spec.template.job_needs;
        let mut create = self.with_defaults(own, Cow::Owned(merged(&base, create, from))).into_owned();
        // Warm instances have the defaults of the template's namespace. They fill what the sandbox's own leave open.
        let base = self.with_defaults(&template.name.namespace, Cow::Owned(base));
        create = self.with_defaults(&template.name.namespace, Cow::Owned(create)).into_owned();
        // A push must not change what a template runs, because its author may have had more grants.
        if create.spec.template.image != base.spec.template.image {
            let image = self.state().resolve_image(own, &create.spec.template.image);
            create.spec.template_mut().cluster_image = image;
        }
        check_create(&create).map_err(Rejection::Invalid)?;
        create.spec = self.state().resolve_runtime_class(&create.spec, &create.labels)?;
        // The instances of another namespace then differ, and keep the directories that it was offered.
        create.spec.bind_host_mounts();
        self.confine(&mut create.spec)?;
        self.govern(&mut create.spec)?;
        // A claim within a namespace adds nothing to its usage.
        let is_admitted = |instance: &Sandbox| {
            template.name.namespace == *own || !self.would_wait_for_quota(&create, instance)
        };
        // A device may keep data from the namespace that has started the instance.
        let has_foreign_devices =
            template.name.namespace != *own && create.spec.template.options().devices.is_some();
        let can_claim = !has_foreign_devices
            && can_take_on(&base, &create, self.state().cluster_version() >= EGRESS_NAMES_SINCE);
        let instance = if can_claim {
            self.ready_instance(template, &create.spec, context).filter(is_admitted)
        } else {
            None
        };
        let start = match instance {
            Some(_) => TemplateStart::Claimed,
            None if can_claim && self.pool_has_network(template, &create.spec) => TemplateStart::Missed,
            None => TemplateStart::Customized,
        };
        create.spec.template_mut().origin = Some(TemplateOrigin {
            name: from.name.clone(),
            namespace: from.namespace.clone().filter(|namespace| namespace != own),
            version: template.version,
            start,
        });
        Ok(StartPlan { merged: create, start, instance })
    }

    /// A template for a sandbox of another namespace. A gateway needs no sharing, since it may act in every namespace.
    fn foreign_template(
        &self,
        name: &TemplateName,
        create: &CreateSandbox,
    ) -> Result<NamedTemplate, Rejection> {
        if let Some(principal) = &self.principal
            && !principal.sees(&name.namespace)
            && self.state().template(name).is_none_or(|template| template.shared.is_none())
            && !self.state().is_gateway(principal)
        {
            return Err(Rejection::PermissionDenied(format!(
                "{principal} is limited to namespace {}, and can use the templates of another only if an admin has \
                 shared them",
                create.spec.name.namespace
            )));
        }
        let template = self.template_named(name)?;
        require_no_secrets(name, &template.spec)?;
        // The snapshot would be looked up in the template's namespace.
        if create.volumes.iter().flat_map(|volumes| &volumes.home).any(|home| home.from.is_some()) {
            return Err(Rejection::invalid(
                "template_namespace",
                "cannot be combined with a home from a snapshot",
            ));
        }
        Ok(template)
    }

    /// The oldest instance that the caller may use, on an agent that supports what the create adds.
    fn ready_instance(
        &self,
        template: &NamedTemplate,
        spec: &SandboxSpec,
        context: &dyn DecisionContext,
    ) -> Option<Sandbox> {
        let state = self.state();
        let shape = state.shape_of(spec);
        let is_foreign_job =
            spec.template.job_needs.is_some() && spec.name.namespace != template.name.namespace;
        let is_usable = |instance: &&Sandbox| {
            let agent = instance.holder().and_then(|agent| state.agent(agent));
            agent.is_some_and(|agent| {
                let capabilities = agent.spec.effective_capabilities();
                agent.schedulable()
                    && context.is_responsive(&agent.spec.agent_id)
                    && capabilities.missing(&shape).is_none()
                    && agent.offers_devices_of(instance)
                    && self.has_capacity_for_claim(agent, instance, &shape, context)
                    && (!is_foreign_job || capabilities.features.contains(Capabilities::CLAIM_NAMESPACE))
            }) && self.principal.as_ref().is_none_or(|principal| state.may_enter(principal, instance).is_ok())
                && self.reaches_snapshots_of(instance)
                && self.has_network(instance, spec)
                // The shape already demands that feature for the other egress settings.
                && (instance.spec.template.options().egress == spec.template.options().egress
                    || state.holder_updates_egress(instance))
        };
        state.instances(template, Readiness::Ready).find(is_usable).cloned()
    }

    /// Whether an instance can have the reservation of its claimer, which may have lower ratios, or be a job.
    fn has_capacity_for_claim(
        &self,
        agent: &Agent,
        instance: &Sandbox,
        shape: &Shape,
        context: &dyn DecisionContext,
    ) -> bool {
        let Some(old) = instance.reservation() else { return true };
        let new = agent.spec.reserved_by(shape);
        (new.cpu_millis <= old.cpu_millis && new.memory_bytes <= old.memory_bytes)
            || fits_without(self.state(), agent, std::iter::once(instance), shape, Constraints::new(context))
    }

    /// Whether an instance was started with the network that `spec` asks for. Its template may have left that to the agent.
    fn has_network(&self, instance: &Sandbox, spec: &SandboxSpec) -> bool {
        let Some(wanted) = spec.template.network.mode else { return true };
        let started_with = instance.network_mode().or(instance.spec.template.network.mode).or_else(|| {
            network_on(self.state().agent(instance.status.agent.as_ref()?)?, &instance.spec.template.shape())
        });
        started_with.is_none_or(|mode| mode == wanted)
    }

    /// Whether a template's memory snapshot, or else a further warm instance, would have the network of `spec`.
    fn pool_has_network(&self, template: &NamedTemplate, spec: &SandboxSpec) -> bool {
        let conditions = [Readiness::Golden, Readiness::Ready, Readiness::Starting];
        let sample =
            conditions.into_iter().find_map(|condition| self.state().instances(template, condition).next());
        sample.is_none_or(|instance| self.has_network(instance, spec))
    }

    fn claim(
        &mut self,
        cause: &mut Cause,
        instance: &Sandbox,
        create: CreateSandbox,
    ) -> Result<Outcome, Rejection> {
        self.check_new_record(cause, &create.spec, &create.labels)?;
        let CreateSandbox { mut spec, labels, expiry, failure_policy, recovery_timeout_seconds, .. } = create;
        spec.template_mut().volumes = instance.spec.template.mounts_for(&spec.name.name);
        self.assign_owner(&mut spec);
        let expire_time = self.admit(&mut spec, expiry)?;
        let subject = Subject::of_sandbox(&instance.id, &spec.name, instance.status.agent.clone());
        let agent = instance.holder().and_then(|agent| self.state().agent(agent));
        let reservation = agent.and_then(|agent| agent.spec.reservation_for(&self.state().shape_of(&spec)));
        let claim = SandboxCreated {
            spec,
            labels,
            expire_time,
            failure_policy,
            recovery_timeout_seconds,
            reservation,
            wait_until: None,
        };
        let reason = format!("was warm instance {}", instance.spec.name.name);
        self.push(
            cause,
            subject,
            instance.status.revision,
            EventKind::SandboxClaimed(Box::new(claim)),
            reason,
        );
        Ok(self.sandbox_outcome(instance, self.state().revision()))
    }
}
