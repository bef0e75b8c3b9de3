//! Starting and finishing builds.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use uuid::Uuid;

use super::GarbageScope;
use crate::command::{CreateSandbox, NewBuild};
use crate::context::{DecisionContext, Placement, Reservations};
use crate::decide::jobs::one_off;
use crate::draft::{Cause, Draft};
use crate::image::{
    Build, BuildFailure, BuildProgress, CatalogChange, ImageContent, Item, ItemKey, repository_of,
};
use crate::image_name::{BlobDigest, ClusterImage};
use crate::limits::{MAX_TEXT_BYTES, bounded};
use crate::placement::{Shortage, shortage};
use crate::rejection::Rejection;
use crate::state::Phase;
use crate::values::ids::{AgentId, Label, SandboxName};

/// The specifications of all templates of a build. Its result must fit into one entry.
const MAX_TEMPLATE_BYTES: usize = 256 * 1024;
/// The limits of a build that sets none, in a namespace whose quota demands them and has no defaults.
const DEFAULT_CPU_MILLIS: u64 = 1_000;
const DEFAULT_MEMORY_BYTES: u64 = 2 << 30;

impl Draft {
    /// May fail after it has added events.
    pub(super) fn start_build(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        new: &NewBuild,
        context: &mut dyn DecisionContext,
    ) -> Result<(), Rejection> {
        if self.state().build(namespace, new.id).is_some() {
            return Ok(());
        }
        let create = self.sandbox_of_build(namespace, new, context);
        let agent = self.agent_with_cache(namespace, new).filter(|agent| context.is_connected(agent));
        let sandbox = self.add_sandbox(cause, &create, &mut Preferring { agent, context })?;
        if let Some(waiting) =
            self.state().sandbox(&sandbox).filter(|found| found.status.phase == Phase::Pending)
        {
            // Waiting helps only if an agent is busy or unavailable.
            let lack = shortage(self.state(), &waiting.spec.template.shape());
            if lack.missing.is_some() || lack.labels + lack.runtime + lack.small + lack.network == lack.agents
            {
                return Err(Rejection::NoCapacity(Shortage { waiting: 0, ..lack }));
            }
        }
        let NewBuild { id, request, images, templates, labels, mut input, .. } = new.clone();
        // The caller's grants are known only now.
        if let Some(spec) = &mut input.template {
            self.check_template_share(namespace, &templates, spec)?;
            *spec = Arc::unwrap_or_clone(self.checked_spec(&create.spec.name, spec.clone(), context)?);
        }
        let created = self.next_time();
        let progress = BuildProgress::Unfinished(Box::new(input));
        let build = Arc::new(Build { id, sandbox, created, request, images, templates, labels, progress });
        // Templates that cannot be recorded reject the build now, instead of failing it at its end.
        self.dry_run(|draft| {
            draft.put_templates(&mut Cause::leader(), namespace, &build, BlobDigest::default())
        })?;
        let reason = format!("build {id} of {}", build.repository());
        self.push_catalog(cause, namespace, CatalogChange::Put(Item::Build(Arc::clone(&build))), reason);
        self.require_blobs(cause, namespace, build.blobs())
    }

    fn sandbox_of_build(
        &self,
        namespace: &Label,
        new: &NewBuild,
        context: &mut dyn DecisionContext,
    ) -> CreateSandbox {
        let mut create = one_off(&new.sandbox, "build", new.input.timeout, context);
        create.spec.name.namespace = namespace.clone();
        create.spec.template_mut().build = Some(());
        let mut create = self.with_defaults(namespace, Cow::Owned(create)).into_owned();
        let spec = create.spec.template_mut();
        let quota = self.state().quota(namespace).unwrap_or_default();
        if let Some(max) = self.state().sandbox_rules(namespace).and_then(|rules| rules.max_build_disk_bytes)
        {
            spec.options.get_or_insert_default().build_disk_bytes = Some(max);
        }
        for (amount, quota, default) in [
            (&mut spec.resources.cpu_millis, quota.cpu_millis, DEFAULT_CPU_MILLIS),
            (&mut spec.resources.memory_bytes, quota.memory_bytes, DEFAULT_MEMORY_BYTES),
        ] {
            if let Some(quota) = quota.filter(|_| *amount == 0) {
                *amount = default.min(quota / 2);
            }
        }
        create
    }

    /// The agent of the last build of this name. Otherwise that of the namespace's last build, unless it is building.
    fn agent_with_cache(&self, namespace: &Label, new: &NewBuild) -> Option<AgentId> {
        let state = self.state();
        let name = repository_of(&new.images, &new.templates);
        let finished = state.builds(namespace).filter_map(|build| {
            Some((build.repository() == name, build.created, build.result()?.agent.as_ref()?))
        });
        let (has_name, _, agent) = finished.max()?;
        (has_name || state.build_sandboxes().all(|sandbox| sandbox.holder() != Some(agent)))
            .then(|| agent.clone())
    }

    /// May fail after it has added events.
    fn put_templates(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        build: &Build,
        digest: BlobDigest,
    ) -> Result<(), Rejection> {
        let Some(input) = build.input() else { return Ok(()) };
        let Some(mut spec) = input.template.clone() else { return Ok(()) };
        let shared = Arc::make_mut(&mut spec.instance.template);
        shared.image = format!("{}@{digest}", build.repository());
        shared.cluster_image = Some(Box::new(ClusterImage { namespace: namespace.clone(), digest }));
        let before = self.encoded_bytes();
        for name in &build.templates {
            let name = SandboxName { namespace: namespace.clone(), name: name.clone() };
            self.keep_build_of(cause, &name);
            self.put_checked_template(cause, &name, spec.clone(), input.warm)?;
        }
        if self.encoded_bytes() - before > MAX_TEMPLATE_BYTES {
            let rule = format!("must have at most {MAX_TEMPLATE_BYTES} bytes for all templates together");
            return Err(Rejection::invalid("template_spec", rule));
        }
        Ok(())
    }

    /// Restarts the grace period of the build whose image a template is about to lose. Callers and queued builds may
    /// still refer to that image.
    fn keep_build_of(&mut self, cause: &mut Cause, template: &SandboxName) {
        let state = self.state();
        let Some(image) =
            state.template(template).and_then(|old| old.spec.instance.template.cluster_image.as_ref())
        else {
            return;
        };
        let built_image = |build: &&Arc<Build>| {
            !build.templates.is_empty()
                && build.result().is_some_and(|result| result.image == Ok(image.digest))
        };
        if let Some(id) = state
            .builds(&template.namespace)
            .filter(built_image)
            .max_by_key(|build| build.created)
            .map(|build| build.id)
        {
            self.push_catalog(
                cause,
                &template.namespace,
                CatalogChange::Kept(vec![ItemKey::Build(id)]),
                format!("build {id} was replaced"),
            );
        }
    }

    /// Records the names and templates of a build, or else its failure.
    pub(super) fn finish_build(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        id: Uuid,
        image: Result<Arc<ImageContent>, BuildFailure>,
        log: Option<BlobDigest>,
    ) -> Result<(), Rejection> {
        let build = self.state().build(namespace, id).cloned().ok_or(Rejection::BuildNotFound(id))?;
        let Some(input) = build.input() else { return Ok(()) };
        let mut replaced = BTreeSet::new();
        let recorded = image.and_then(|content| {
            self.attempt(|draft| -> Result<_, Rejection> {
                let image = ClusterImage::new(namespace, content.digest);
                // A builder that only claims to have built a known image must not get to index it.
                let is_new = draft.state().cluster_image(&image).is_none();
                replaced = draft.put_image(cause, namespace, &content, &build.images)?;
                draft.put_templates(cause, namespace, &build, content.digest)?;
                let builder =
                    draft.state().sandbox(&build.sandbox).and_then(|sandbox| sandbox.holder().cloned());
                if let Some(builder) = builder.filter(|_| is_new) {
                    draft.assign_index(cause, &image, &builder);
                }
                Ok(content.digest)
            })
            .map_err(|why| BuildFailure::new(format!("cannot record the image: {why}")))
        });
        let image = recorded
            .map_err(|failure| BuildFailure { message: bounded(failure.message, MAX_TEXT_BYTES), ..failure });
        let log = log.filter(|log| self.state().blob(namespace, *log).is_some());
        self.require_blobs(cause, namespace, log)?;
        self.push_build_result(cause, namespace, &build, image, log);
        self.terminate_one_off(cause, &build.sandbox, "its build has finished");
        self.release_blobs(cause, namespace, &input.contexts.iter().copied().collect());
        self.collect(cause, namespace, GarbageScope::Images(replaced));
        Ok(())
    }
}

/// The context of a placement that prefers one agent, as if only that had the image.
struct Preferring<'a> {
    agent: Option<AgentId>,
    context: &'a mut dyn DecisionContext,
}

impl DecisionContext for Preferring<'_> {
    fn new_uuid(&mut self) -> Uuid {
        self.context.new_uuid()
    }

    fn agents_with_image(&self, _: &str) -> Option<&[AgentId]> {
        self.agent.as_ref().map(std::slice::from_ref)
    }

    fn strategy(&self) -> Placement {
        self.context.strategy()
    }

    fn is_responsive(&self, agent: &AgentId) -> bool {
        self.context.is_responsive(agent)
    }

    fn reservations(&self) -> Option<&Reservations> {
        self.context.reservations()
    }
}
