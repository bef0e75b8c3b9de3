//! Keeps a user of a private namespace from what others own.
//!
//! The lookups of sandboxes, volumes, snapshots, jobs and SSH keys apply [`Draft::reach`] themselves. This file covers the
//! ways to somebody's data that bypass them.

use std::sync::Arc;

use crate::access::Principal;
use crate::command::{CatalogAction, Command, CreateSandbox, JobCommand};
use crate::decide::Outcome;
use crate::draft::Draft;
use crate::rejection::Rejection;
use crate::spec::named_template::TemplateAction;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{NamedTemplate, Sandbox};
use crate::values::ids::Label;
use crate::values::owner::Owner;
use crate::version::PEOPLE_SINCE;
use crate::volume::SnapshotName;

impl Draft {
    /// Begins the decision of a command from this principal.
    pub(in crate::decide) fn set_caller(&mut self, principal: Option<&Arc<Principal>>) {
        let state = self.state();
        let records_owners = state.cluster_version() >= PEOPLE_SINCE;
        let owner = principal.filter(|_| records_owners).and_then(|principal| state.owner_of(principal));
        self.reach = principal.map_or_default(|principal| state.reach_of(principal));
        self.owner = owner;
        self.principal = principal.cloned();
    }

    /// Whether the caller may use a resource of this namespace and owner. What a shared template brings from another
    /// namespace is open to it.
    pub(in crate::decide) fn reaches(&self, namespace: &Label, owner: Option<&Owner>) -> bool {
        self.reach.includes(owner) || !self.caller_sees(namespace)
    }

    /// Whether the caller may get the recorded response to a request, which a colleague may have made.
    pub(in crate::decide) fn reaches_outcome(&self, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Sandbox { sandbox, .. } => self.reach.includes(sandbox.owner()),
            Outcome::Volume(volume) => self.reach.includes(volume.owner.as_ref()),
            Outcome::Batch { sandboxes, .. } => sandboxes
                .iter()
                .filter_map(|created| self.state().sandbox(&created.id))
                .all(|sandbox| self.reach.includes(sandbox.owner())),
            _ => true,
        }
    }

    /// Fails if a template's home starts from a snapshot that the caller does not reach.
    pub(in crate::decide) fn check_home_of(&self, template: &NamedTemplate) -> Result<(), Rejection> {
        let Some(name) = template.spec.instance.home.as_ref().and_then(|home| home.from.clone()) else {
            return Ok(());
        };
        let name = SnapshotName { namespace: template.name.namespace.clone(), name };
        let owner = self.state().volume_snapshot_named(&name).and_then(|snapshot| snapshot.owner.as_ref());
        if self.reaches(&name.namespace, owner) {
            return Ok(());
        }
        Err(Rejection::PermissionDenied(format!(
            "template {} starts from snapshot {1}, which somebody else owns; ask an admin to run `sandkeeper owner \
             transfer --snapshot {1} --to nobody`",
            template.name, name.name
        )))
    }

    /// Whether the caller reaches the snapshots of a warm instance, whose template may have had others before.
    pub(in crate::decide) fn reaches_snapshots_of(&self, instance: &Sandbox) -> bool {
        let state = self.state();
        let origins = state.volumes_of(instance).filter_map(|volume| volume.snapshot.as_ref());
        let mut snapshots = origins.filter_map(|(id, _)| state.volume_snapshot(id));
        snapshots.all(|snapshot| self.reaches(&snapshot.name.namespace, snapshot.owner.as_ref()))
    }

    /// Fails if a command names, by its digest, an image that is [hidden](crate::State::hides_image) from the caller.
    pub(in crate::decide) fn check_image_references(&self, command: &Command) -> Result<(), Rejection> {
        let Some(namespace) = command.tenant().filter(|_| self.reach.limit().is_some()) else {
            return Ok(());
        };
        for reference in images_in(command) {
            let image = self.state().find_image(namespace, reference);
            if image
                .is_some_and(|image| self.state().hides_image(&self.reach, namespace, image.content.digest))
            {
                return Err(Rejection::ImageNotFound(format!("{reference} in namespace {namespace}")));
            }
        }
        Ok(())
    }
}

/// The images that a command asks to run or to mount.
fn images_in(command: &Command) -> Vec<&str> {
    fn of_spec(spec: &SharedSpec) -> Vec<&str> {
        let mounted = spec.options().image_mounts().iter().map(|mount| mount.name.as_str());
        mounted.chain([spec.image.as_str()]).collect()
    }
    fn of_create(create: &CreateSandbox) -> Vec<&str> {
        of_spec(&create.spec.template)
    }
    match command {
        Command::CreateSandbox(create) | Command::CreateInStream { create, .. } => of_create(create),
        Command::CreateSandboxes(creates) => creates.iter().flat_map(of_create).collect(),
        Command::UpdateSandbox { update, .. } => update.image.iter().map(|new| new.image.as_str()).collect(),
        Command::Job(job) if let JobCommand::Submit { sandbox, .. } = &**job => of_create(sandbox),
        Command::Template(template)
            if let TemplateAction::Create { spec, .. } | TemplateAction::Update { spec: Some(spec), .. } =
                &template.action =>
        {
            of_spec(&spec.instance.template)
        }
        Command::Catalog(catalog) if let CatalogAction::StartBuild(build) = &catalog.action => {
            let of_templates = build.input.template.iter().flat_map(|spec| of_spec(&spec.instance.template));
            of_templates.chain(of_create(&build.sandbox)).collect()
        }
        _ => Vec::new(),
    }
}
