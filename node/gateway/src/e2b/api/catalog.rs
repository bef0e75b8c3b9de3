//! Finds the templates and builds behind E2B's names.
//!
//! Each tag of a name is one template of the cluster, whose labels record the name, the tag and the build. Any other
//! template appears under its own name, with the default tag.
//!
//! `TEAM/NAME` is the shared template of the namespace `TEAM` if there is one, and otherwise the caller's own `NAME`.

use std::collections::BTreeMap;

use axum::body::Bytes;
use prost::Message;
use sandkeeper_client::{ClientError, Reason, v1};
use sandkeeper_templates::builtin::provision::with_workload;

use super::label;
use super::template_name::{TemplateName, is_word};
use crate::builtin;
use crate::error::ApiError;
use crate::request::auth::Caller;

/// The cluster's limit for a request.
const MAX_RECORD_BYTES: u64 = 1024 * 1024;

/// A template of the cluster, as one tag of a name.
pub(super) struct Tagged {
    pub name: TemplateName,
    /// `None` if it was not built through E2B's API.
    pub build_id: Option<String>,
    pub template: v1::Template,
}

impl From<v1::Template> for Tagged {
    fn from(template: v1::Template) -> Self {
        let built = template.spec.as_ref().and_then(|spec| {
            let name = label::TEMPLATE.get(&spec.labels)?;
            let tags = label::TEMPLATE_TAGS.get(&spec.labels)?;
            // One build may have made several templates, so the label can have the tags of others too.
            let mut names = tags.iter().map(|tag| TemplateName::tagged(&name, tag));
            let own_name = names.find(|name| name.template() == template.name)?;
            Some((own_name, label::TEMPLATE_BUILD.get(&spec.labels)))
        });
        let (name, build_id) =
            built.unwrap_or_else(|| (TemplateName { name: template.name.clone(), tag: None }, None));
        Self { name, build_id, template }
    }
}

impl Tagged {
    /// A template of another namespace gets that namespace as its team.
    fn seen_by(caller: &Caller, template: v1::Template) -> Self {
        let mut tagged = Self::from(template);
        if tagged.template.namespace != caller.namespace() {
            tagged.name.name = format!("{}/{}", tagged.template.namespace, tagged.name.name);
        }
        tagged
    }

    /// The specification. A cluster image is given by its digest.
    pub(super) fn spec(&self) -> v1::CreateSandboxRequest {
        let mut spec = self.template.spec.clone().unwrap_or_default();
        if !self.template.image_digest.is_empty() && !spec.image.contains('@') {
            spec.image = format!("{}@{}", self.template.name, self.template.image_digest);
        }
        spec
    }
}

pub(super) fn template_ref(caller: &Caller, name: &str) -> v1::TemplateRef {
    v1::TemplateRef { namespace: caller.namespace().to_owned(), name: name.to_owned() }
}

pub(super) fn build_ref(caller: &Caller, build_id: &str) -> v1::BuildRef {
    v1::BuildRef { namespace: caller.namespace().to_owned(), build_id: build_id.to_owned() }
}

/// Turns the error with this reason into `None`.
pub(super) fn unless<T>(reason: Reason, result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.is(reason) => Ok(None),
        result => result.map(Some),
    }
}

/// The template of `NAME` or `NAME:TAG`, or one of those of `NAME:BUILD`.
pub(super) async fn find(caller: &Caller, name: &TemplateName) -> Result<Option<Tagged>, ClientError> {
    if name.build_id().is_none() {
        return get(caller, &name.template()).await;
    }
    let tags = tags(caller, &name.name).await?.into_iter();
    let of_build = tags.filter(|tagged| tagged.build_id.as_deref() == name.build_id());
    Ok(of_build.max_by_key(|tagged| tagged.template.warm_max))
}

/// The team of `TEAM/NAME[:TAG]` and the rest, unless the team is the caller's namespace.
fn foreign_name(caller: &Caller, text: &str) -> Option<(String, TemplateName)> {
    let team = text.split_once('/')?.0.to_ascii_lowercase();
    let name = TemplateName::parse("name", text).ok()?;
    (is_word(&team, "-") && team != caller.namespace()).then_some((team, name))
}

/// The template of `TEAM/NAME[:TAG]`, if another namespace shares it.
pub(super) async fn shared(caller: &Caller, text: &str) -> Result<Option<Tagged>, ClientError> {
    let Some((team, name)) = foreign_name(caller, text) else { return Ok(None) };
    get(caller, &format!("{team}/{}", name.template())).await
}

/// The tags of `TEAM/NAME` that another namespace shares.
pub(super) async fn shared_tags(caller: &Caller, text: &str) -> Result<Vec<Tagged>, ClientError> {
    let Some((team, name)) = foreign_name(caller, text) else { return Ok(Vec::new()) };
    let name = format!("{team}/{}", name.name);
    Ok(usable(caller).await?.into_iter().filter(|tagged| tagged.name.name == name).collect())
}

/// Keeps a change that names a shared template from reaching the caller's own template of that name.
pub(super) async fn require_own(caller: &Caller, text: &str) -> Result<(), ApiError> {
    let Some(Tagged { name, template, .. }) = shared_tags(caller, text).await?.pop() else { return Ok(()) };
    let message =
        format!("{} is a shared template, which only namespace {} can change", name.name, template.namespace);
    Err(ApiError::new(Reason::PermissionDenied, message))
}

/// The caller's own templates and the shared ones.
pub(super) async fn usable(caller: &Caller) -> Result<Vec<Tagged>, ClientError> {
    let all = caller.client.usable_templates(caller.namespace()).await?;
    Ok(all.into_iter().map(|template| Tagged::seen_by(caller, template)).collect())
}

/// Reads a template by its `[NAMESPACE/]NAME` in the cluster.
pub(super) async fn get(caller: &Caller, template: &str) -> Result<Option<Tagged>, ClientError> {
    let found = caller.client.find_template(caller.namespace(), template).await?;
    Ok(found.map(|template| Tagged::seen_by(caller, template)))
}

/// All tags of a name.
pub(super) async fn tags(caller: &Caller, name: &str) -> Result<Vec<Tagged>, ClientError> {
    let mut tags = list(caller, name_labels(name)).await?;
    tags.retain(|tagged| tagged.name.name == name);
    if !tags.iter().any(|tagged| tagged.name.has_default_tag()) {
        let default = TemplateName { name: name.to_owned(), tag: None };
        tags.extend(get(caller, &default.template()).await?);
    }
    Ok(tags)
}

/// The label that the templates and builds of a name have.
pub(super) fn name_labels(name: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(label::TEMPLATE.name.to_owned(), name.to_owned())])
}

async fn list(caller: &Caller, labels: BTreeMap<String, String>) -> Result<Vec<Tagged>, ClientError> {
    let namespace = caller.namespace().to_owned();
    let request = v1::ListTemplatesRequest { namespace, labels, page_size: 500, ..Default::default() };
    Ok(caller.client.list_templates(request).await?.templates.into_iter().map(Tagged::from).collect())
}

/// Whether `NAME:TAG` exists, or any tag of `NAME`.
pub(super) async fn exists(caller: &Caller, text: &str) -> Result<bool, ClientError> {
    let Ok(name) = TemplateName::parse("name", text) else { return Ok(false) };
    Ok(find(caller, &name).await?.is_some()
        || (name.tag.is_none() && !tags(caller, &name.name).await?.is_empty()))
}

/// The specification that a name stands for.
pub(super) async fn spec(caller: &Caller, name: &TemplateName) -> Result<v1::CreateSandboxRequest, ApiError> {
    if let Some(tagged) = find(caller, name).await? {
        return Ok(tagged.spec());
    }
    let replaced = replaced_build(caller, name).await?.ok_or_else(|| missing(caller, &name.to_string()))?;
    Ok(with_workload(replaced.current.spec(), replaced.spec))
}

/// A build whose tags have moved on to later builds.
pub(super) struct ReplacedBuild {
    /// A template that it was built for, as that is now.
    pub current: Tagged,
    /// The specification at the time of the build.
    pub spec: v1::CreateSandboxRequest,
}

/// Finds the build of `NAME:BUILD`, if its record and its image still exist.
pub(super) async fn replaced_build(
    caller: &Caller,
    name: &TemplateName,
) -> Result<Option<ReplacedBuild>, ClientError> {
    let Some(id) = name.build_id() else { return Ok(None) };
    let tags = tags(caller, &name.name).await?;
    if tags.is_empty() {
        return Ok(None);
    }
    let found = caller.client.get_build(build_ref(caller, id), v1::ReadOptions::default()).await;
    let build = unless(Reason::BuildNotFound, found)?.and_then(|found| found.build).unwrap_or_default();
    if build.status() != v1::BuildStatus::Succeeded
        || label::TEMPLATE.get(&build.labels).as_ref() != Some(&name.name)
    {
        return Ok(None);
    }
    let Some(current) = tags.into_iter().find(|tagged| build.templates.contains(&tagged.template.name))
    else {
        return Ok(None);
    };
    let image = format!("{}@{}", name.template(), build.digest);
    let target = v1::ImageRef { namespace: build.namespace, name: image.clone() };
    let found_image = caller.client.get_image(target, v1::ReadOptions::default()).await;
    if unless(Reason::ImageNotFound, found_image)?.is_none() {
        return Ok(None);
    }
    // The specification of that time survives only in the request that started the build.
    let request =
        v1::StartBuildRequest::decode(read_record(caller, build.request).await?).unwrap_or_default();
    Ok(request
        .template_spec
        .map(|spec| ReplacedBuild { current, spec: v1::CreateSandboxRequest { image, ..spec } }))
}

/// Reads a blob that holds a request.
pub(super) async fn read_record(caller: &Caller, digest: String) -> Result<Bytes, ClientError> {
    let request = v1::DownloadBlobRequest { namespace: caller.namespace().to_owned(), digest, offset: 0 };
    caller.client.download_blob(request).await?.bytes(MAX_RECORD_BYTES).await
}

/// The error for a name that is neither a template nor a snapshot. Clients match the words "does not exist".
pub(super) fn missing(caller: &Caller, name: &str) -> ApiError {
    let namespace = caller.namespace();
    let advice = if builtin::find(name).is_some() {
        format!("install it with `sandkeeper template install {name} -n {namespace}`")
    } else if foreign_name(caller, name).is_some() {
        "ask an admin to share it, build it with `Template.build`".to_owned()
    } else {
        "build it with `Template.build`".to_owned()
    };
    let is_label = TemplateName::parse("name", name).is_ok_and(|parsed| parsed.template() == name);
    let example = if is_label { name } else { "NAME" };
    let message = format!(
        "template or snapshot {name:?} does not exist in namespace {namespace}; {advice}, or run `sandkeeper template \
         create {example} -n {namespace} --image IMAGE -- :pause`, without --image for the process runtime"
    );
    ApiError::new(Reason::TemplateNotFound, message)
}
