//! Creating, updating and deleting templates.

mod claim;
mod golden;
mod overrides;
mod pools;
mod shares;

use std::sync::Arc;

use smol_str::SmolStr;
use uuid::Uuid;

pub(super) use self::pools::Budget;
use super::create::command_size::check_command_version;
use crate::command::{CreateSandbox, Expiry};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::{MAX_TEMPLATE_NAME_BYTES, MAX_TEMPLATES, MAX_WARM_INSTANCES, check_create};
use crate::rejection::Rejection;
use crate::spec::named_template::{
    TemplateAction, TemplateChange, TemplateCommand, TemplateEvent, TemplateName, TemplateSpec, WarmRange,
};
use crate::state::NamedTemplate;
use crate::values::ids::{RequestId, SandboxName};
use crate::values::text_map::TextMap;
use crate::volume::VolumeRequests;

impl Draft {
    pub(super) fn decide_template(
        &mut self,
        cause: &mut Cause,
        TemplateCommand { name, action }: &TemplateCommand,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let change = match action {
            TemplateAction::Create { spec, warm } => {
                self.check_new_template(name)?;
                self.check_template_share(&name.namespace, std::slice::from_ref(&name.name), spec)?;
                let warm = check_range(*warm)?;
                TemplateChange::Created { spec: self.checked_spec(name, spec.clone(), context)?, warm }
            }
            TemplateAction::Update { expected_revision, spec, keep_secrets, warm_min, warm_max } => {
                let old = self.template_named(name)?;
                if let Some(expected) = expected_revision.filter(|expected| *expected != old.revision) {
                    return Err(Rejection::TemplateChanged {
                        name: name.clone(),
                        expected,
                        actual: old.revision,
                    });
                }
                // An update that sets nothing is how a caller ends a rollout.
                if spec.is_none() && warm_min.or(*warm_max).is_none() {
                    self.end_rollout(cause, name);
                }
                let min = warm_min.unwrap_or(old.warm.min);
                let warm = check_range(WarmRange { min, max: warm_max.unwrap_or(old.warm.max.max(min)) })?;
                let new_spec = if let Some(requested) = spec {
                    self.updated_spec(&old, requested, keep_secrets, context)?
                } else {
                    if warm.min > old.warm.min || warm.max > old.warm.max {
                        // More instances need the grants that their create would.
                        self.confine(&mut create_of(&old.spec, name.clone()).spec)?;
                    }
                    None
                };
                if new_spec.is_none() && warm == old.warm {
                    return Ok(self.template_outcome(name));
                }
                TemplateChange::Updated { spec: new_spec, warm }
            }
            TemplateAction::Share(shared) => {
                let template = self.template_named(name)?;
                if template.shared.is_some() == *shared {
                    return Ok(self.template_outcome(name));
                }
                if *shared {
                    require_no_secrets(name, &template.spec)?;
                }
                TemplateChange::Shared(*shared)
            }
            TemplateAction::Delete => self.template_named(name).map(|_| TemplateChange::Deleted)?,
        };
        self.change_template(cause, name, change);
        Ok(self.template_outcome(name))
    }

    /// The specification that an update records. None: the template has it already.
    fn updated_spec(
        &mut self,
        old: &NamedTemplate,
        requested: &TemplateSpec,
        keep_secrets: &[SmolStr],
        context: &mut dyn DecisionContext,
    ) -> Result<Option<Arc<TemplateSpec>>, Rejection> {
        let name = &old.name;
        let with_secrets = with_kept_secrets(requested.clone(), old, keep_secrets)?;
        let spec = self.checked_spec(name, with_kept_isolation(with_secrets, old), context)?;
        if spec == old.spec {
            return Ok(None);
        }
        if old.shared.is_some() {
            require_no_secrets(name, &spec)?;
        }
        self.check_template_share(&name.namespace, std::slice::from_ref(&name.name), &spec)?;
        Ok(Some(spec))
    }

    /// Creates or updates a template whose specification has passed [`Self::checked_spec`]. An update keeps the secret
    /// variables that it does not set, because no caller can read them.
    pub(super) fn put_checked_template(
        &mut self,
        cause: &mut Cause,
        name: &TemplateName,
        mut spec: TemplateSpec,
        warm: Option<WarmRange>,
    ) -> Result<(), Rejection> {
        let warm = warm.map(check_range).transpose()?;
        // The API tells by the image whether a build is being rolled out.
        let keeps_image = self.state().template(name).is_some_and(|old| {
            old.spec.instance.template.cluster_image == spec.instance.template.cluster_image
        });
        let change = if let Some(old) = self.state().template(name) {
            if old.spec.instance.template.isolation > spec.instance.template.isolation {
                spec = with_kept_isolation(spec, old);
            }
            let secrets = old.spec.instance.template.sealed().map(|(name, _)| SmolStr::new(name));
            let keep: Vec<_> =
                secrets.filter(|name| spec.instance.template.envs.get(name).is_none()).collect();
            spec = with_kept_secrets(spec, old, &keep)?;
            check_create(&create_of(&spec, name.clone())).map_err(Rejection::Invalid)?;
            TemplateChange::Updated {
                spec: (spec != *old.spec).then(|| spec.into()),
                warm: warm.unwrap_or(old.warm),
            }
        } else {
            self.check_new_template(name)?;
            TemplateChange::Created { spec: spec.into(), warm: warm.unwrap_or_default() }
        };
        self.change_template(cause, name, change);
        if keeps_image {
            self.end_rollout(cause, name);
        }
        Ok(())
    }

    /// Records a change. It begins no rollout that would make retired instances claimable again.
    fn change_template(&mut self, cause: &mut Cause, name: &TemplateName, change: TemplateChange) {
        let has_retired = self.state().has_retired_instances(name);
        self.push_template(cause, name, change);
        if has_retired {
            self.end_rollout(cause, name);
        }
    }

    /// Ends a rollout, if there is one, with an update that changes only the template's revision.
    fn end_rollout(&mut self, cause: &mut Cause, name: &TemplateName) {
        let state = self.state();
        if let Some(template) =
            state.template(name).filter(|found| state.has_outdated_instances(name, found.version))
        {
            self.push_template(cause, name, TemplateChange::Updated { spec: None, warm: template.warm });
        }
    }

    /// The template as it is now, or [`Outcome::Done`] if it no longer exists.
    pub(super) fn template_outcome(&self, name: &TemplateName) -> Outcome {
        self.state().template(name).map_or(Outcome::Done, |template| Outcome::Template {
            pool: Box::new(self.state().pool_status(template, self.next_time())),
            template: Box::new(template.clone()),
        })
    }

    fn template_named(&self, name: &TemplateName) -> Result<NamedTemplate, Rejection> {
        self.state().template(name).cloned().ok_or_else(|| Rejection::TemplateNotFound(name.clone()))
    }

    fn push_template(&mut self, cause: &mut Cause, name: &TemplateName, change: TemplateChange) {
        let detail = match &change {
            TemplateChange::Created { warm, .. } | TemplateChange::Updated { warm, .. } => {
                format!(": {} to {} warm instances", warm.min, warm.max)
            }
            TemplateChange::Deleted => String::new(),
            TemplateChange::Shared(shared) => {
                if *shared { ": shared" } else { ": no longer shared" }.to_owned()
            }
            TemplateChange::InstanceFailed(backoff) => format!(": {}", backoff.reason),
            TemplateChange::Blocked(blocked) => format!(": {}", blocked.reason),
        };
        let kind = EventKind::Template(Box::new(TemplateEvent { name: name.clone(), change }));
        self.push(cause, Subject::default(), 0, kind, format!("template {}{detail}", name.name));
    }

    fn check_new_template(&self, name: &TemplateName) -> Result<(), Rejection> {
        if name.name.as_str().len() > MAX_TEMPLATE_NAME_BYTES {
            return Err(Rejection::invalid(
                "ref.name",
                format!("must have at most {MAX_TEMPLATE_NAME_BYTES} characters"),
            ));
        }
        if self.state().template(name).is_some() {
            return Err(Rejection::TemplateExists(name.clone()));
        }
        if self.state().templates().len() >= MAX_TEMPLATES {
            let text = format!("the limit of {MAX_TEMPLATES} templates is reached; delete some");
            return Err(Rejection::FailedPrecondition(text));
        }
        Ok(())
    }

    /// Checks a specification as a create would, and records its image, its runtime class and the caller's isolation.
    pub(super) fn checked_spec(
        &mut self,
        name: &TemplateName,
        mut spec: TemplateSpec,
        context: &mut dyn DecisionContext,
    ) -> Result<Arc<TemplateSpec>, Rejection> {
        let create = create_of(&spec, name.clone());
        check_create(&create).map_err(Rejection::Invalid)?;
        check_command_version(&create.spec.template, self.state().cluster_version())?;
        let mut resolved = self.state().resolve_runtime_class(&create.spec, &create.labels)?;
        resolved.bind_host_mounts();
        self.confine(&mut resolved)?;
        // The policy applies to each sandbox, whose namespace may be another.
        self.govern(&mut resolved.clone())?;
        let old = self.state().template(name).map(|old| &old.spec.instance.template);
        // A template stays editable while its devices are missing.
        if old.is_none_or(|old| old.options().devices != resolved.template.options().devices) {
            self.require_offered_devices(&resolved.template)?;
        }
        // A template whose image has lost its name keeps the content.
        let kept = || old.filter(|old| old.image == resolved.template.image)?.cluster_image.clone();
        if let Some(image) =
            self.state().resolve_image(&name.namespace, &resolved.template.image).or_else(kept)
        {
            resolved.template_mut().cluster_image = Some(image);
        }
        self.resolve_image_mounts(&mut resolved, old.map_or(&[], |old| old.options().image_mounts()))?;
        if let Some(volumes) = &create.volumes {
            // Volumes that no instance could get reject the template now.
            self.dry_run(|draft| draft.prepare_mounts(&Cause::leader(), &resolved, volumes, context))?;
        }
        spec.instance.template = resolved.template;
        Ok(Arc::new(spec))
    }
}

/// The create of a sandbox that has nothing but a template's settings.
fn create_of(spec: &TemplateSpec, name: SandboxName) -> CreateSandbox {
    let home = spec.instance.home.clone();
    let disk = spec.instance.disk.clone();
    let has_volumes = home.is_some() || disk.is_some();
    CreateSandbox {
        spec: spec.instance.named(name, RequestId::Uuid(Uuid::nil())),
        volumes: has_volumes.then(|| Box::new(VolumeRequests { mounts: Vec::new(), home, disk })),
        from_template: None,
        labels: spec.labels.clone(),
        expiry: spec.ttl.map(Expiry::After),
        failure_policy: spec.failure_policy,
        recovery_timeout_seconds: spec.recovery_timeout_seconds,
        wait: None,
        queue: None,
    }
}

/// Checks that another namespace can use a template.
fn require_no_secrets(name: &TemplateName, spec: &TemplateSpec) -> Result<(), Rejection> {
    let spec = &spec.instance.template;
    let what = if spec.secrets.is_some() {
        "secret variables"
    } else if spec.options().egress_options().secrets().next().is_some() {
        "headers with secrets"
    } else {
        return Ok(());
    };
    Err(Rejection::FailedPrecondition(format!(
        "template {name} has {what}, which never leave its namespace; use a template without them"
    )))
}

fn check_range(warm: WarmRange) -> Result<WarmRange, Rejection> {
    for (field, count) in [("warm_min", warm.min), ("warm_max", warm.max)] {
        if count > MAX_WARM_INSTANCES {
            return Err(Rejection::invalid(
                field,
                format!("must be at most {MAX_WARM_INSTANCES}, is {count}"),
            ));
        }
    }
    if warm.max < warm.min {
        return Err(Rejection::invalid(
            "warm_max",
            format!("must be at least warm_min, which is {}", warm.min),
        ));
    }
    Ok(warm)
}

/// An update by a caller with more grants must not free the creator's program from its isolation.
fn with_kept_isolation(mut spec: TemplateSpec, old: &NamedTemplate) -> TemplateSpec {
    Arc::make_mut(&mut spec.instance.template).isolation = old.spec.instance.template.isolation;
    spec
}

/// Adds the secret variables of `old` that `keep` names, unless `spec` sets them itself.
fn with_kept_secrets(
    mut spec: TemplateSpec,
    old: &NamedTemplate,
    keep: &[SmolStr],
) -> Result<TemplateSpec, Rejection> {
    let new = &spec.instance.template;
    let mut kept = Vec::new();
    for name in keep {
        let found = old.spec.instance.template.sealed().find(|(known, _)| name == known);
        kept.push(found.ok_or_else(|| {
            Rejection::invalid("keep_secret_envs", "must name only secret variables that the template has")
        })?);
    }
    kept.retain(|(name, _)| new.sealed().all(|(set, _)| set != *name));
    let secrets: TextMap = kept.into_iter().chain(new.sealed()).collect();
    Arc::make_mut(&mut spec.instance.template).secrets = (!secrets.is_empty()).then_some(secrets);
    Ok(spec)
}
