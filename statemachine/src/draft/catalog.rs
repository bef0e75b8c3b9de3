//! Events about catalogs, and the rule that a build fails with its sandbox.

use super::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::image::{Build, BuildFailure, BuildResult, CatalogChange, CatalogEvent};
use crate::image_name::BlobDigest;
use crate::values::ids::{Label, SandboxId};

impl Draft {
    pub(crate) fn push_catalog(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        change: CatalogChange,
        reason: String,
    ) {
        let kind = EventKind::Catalog(Box::new(CatalogEvent { namespace: namespace.clone(), change }));
        self.push(cause, Subject::default(), 0, kind, reason);
    }

    pub(crate) fn push_build_result(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        build: &Build,
        image: Result<BlobDigest, BuildFailure>,
        log: Option<BlobDigest>,
    ) {
        // Viewers read events, and a failure may quote the build's output.
        let reason = format!("build {} {}", build.id, if image.is_ok() { "succeeded" } else { "failed" });
        let agent = self.state.sandbox(&build.sandbox).and_then(|sandbox| sandbox.status.agent.clone());
        let change = CatalogChange::BuildFinished(build.id, BuildResult { image, log, agent });
        self.push_catalog(cause, namespace, change, reason);
    }

    pub(super) fn fail_build_with_sandbox(&mut self, cause: &Cause, id: &SandboxId) {
        if let Some((namespace, build)) = self.state.build_in(id).cloned()
            && let Some(why) = self.why_work_is_lost(id)
        {
            let failure = BuildFailure::new(format!("the build was interrupted, and can be repeated; {why}"));
            self.push_build_result(&mut cause.consequence(), &namespace, &build, Err(failure), None);
        }
    }
}
