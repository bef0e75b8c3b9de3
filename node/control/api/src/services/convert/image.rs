//! Blobs and cluster images: decoding their requests, encoding them, and pages of them.

use sandkeeper_control_wire::catalog_request;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    Actor, BlobDigest, CallerId, CatalogAction, ClusterImage, FoundImage, ImageContent, ImageName, Label,
    MAX_BLOBS, Rejection, Request, State,
};
use sandkeeper_vocabulary::nanos::MINUTE;
use smol_str::SmolStr;

use super::durations::nanos_or;
use super::image_index::index_state;
use super::paging::{Page, PageSizes, Paging};
use super::{Fields, Retention};

const PAGE_SIZES: PageSizes = PageSizes { default: 100, max: 500 };
const MAX_ALIAS_BYTES: usize = 200;
/// The default `older_than` of a prune, in nanoseconds. Newer items are kept.
const PRUNE_MARGIN: i64 = 10 * MINUTE;

/// A decoded `UploadBlobStart`.
pub(crate) struct NewBlob {
    pub namespace: Label,
    pub digest: Option<BlobDigest>,
    pub size: Option<u64>,
    pub alias: Option<SmolStr>,
    pub is_for_index: bool,
}

pub(crate) fn new_blob(wire: &v1::UploadBlobStart) -> Result<NewBlob, Rejection> {
    let mut fields = Fields::default();
    let is_alias = wire.alias.len() <= MAX_ALIAS_BYTES && wire.alias.parse::<BlobDigest>().is_err();
    fields.require(
        is_alias,
        "start.alias",
        format!("must have at most {MAX_ALIAS_BYTES} bytes, and not be a digest"),
    );
    let new = NewBlob {
        namespace: fields.label_or_default("start.namespace", &wire.namespace),
        digest: fields.optional("start.digest", &wire.digest),
        size: wire.size_bytes,
        alias: (!wire.alias.is_empty()).then(|| wire.alias.as_str().into()),
        is_for_index: wire.for_index,
    };
    fields.done().map(|()| new)
}

/// Names a blob.
pub(crate) struct BlobName {
    pub namespace: Label,
    pub digest: BlobDigest,
}

pub(crate) fn blob_name(wire: &v1::DownloadBlobRequest) -> Result<BlobName, Rejection> {
    let mut fields = Fields::default();
    let name = BlobName {
        namespace: fields.label_or_default("namespace", &wire.namespace),
        digest: fields.parsed("digest", &wire.digest).unwrap_or_default(),
    };
    fields.done().map(|()| name)
}

/// A decoded `KeepBlobsRequest`.
pub(crate) struct KeptBlobs {
    pub namespace: Label,
    /// Digests or aliases.
    pub names: Vec<SmolStr>,
}

pub(crate) fn kept_blobs(wire: &v1::KeepBlobsRequest) -> Result<KeptBlobs, Rejection> {
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    let fits = wire.names.len() <= MAX_BLOBS && wire.names.iter().all(|name| name.len() <= MAX_ALIAS_BYTES);
    fields.require(
        fits,
        "names",
        format!("must have at most {MAX_BLOBS} names of at most {MAX_ALIAS_BYTES} bytes"),
    );
    fields.done().map(|()| KeptBlobs { namespace, names: wire.names.iter().map(SmolStr::new).collect() })
}

/// A decoded `PruneImagesRequest`.
pub(crate) struct Prune {
    pub namespace: Label,
    /// In nanoseconds.
    pub older_than: i64,
}

pub(crate) fn prune(wire: &v1::PruneImagesRequest) -> Result<Prune, Rejection> {
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    let age = nanos_or(wire.older_than, PRUNE_MARGIN);
    fields.require(age >= 0, "older_than", "must not be negative");
    fields.done().map(|()| Prune { namespace, older_than: age })
}

/// Checks a reference that may have a digest, and returns its namespace.
pub(crate) fn lookup(wire: &v1::ImageRef) -> Result<Label, Rejection> {
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("ref.namespace", &wire.namespace);
    match wire.name.split_once('@') {
        Some((_, digest)) => _ = fields.parsed::<BlobDigest>("ref.name", digest),
        None => _ = fields.parsed::<ImageName>("ref.name", &wire.name),
    }
    fields.done().map(|()| namespace)
}

/// What the requests that change an image's name have in common.
pub(crate) struct NameChange {
    id: CallerId,
    pub namespace: Label,
    pub name: ImageName,
}

impl NameChange {
    pub(crate) fn decode(
        request_id: &str,
        wire: Option<&v1::ImageRef>,
        retention: &Retention,
    ) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let (namespace, name) = wire.map_or(("", ""), |wire| (&wire.namespace, &wire.name));
        let change = Self {
            id: retention.caller_id(&mut fields, request_id),
            namespace: fields.label_or_default("ref.namespace", namespace),
            name: fields.parsed("ref.name", name).unwrap_or_default(),
        };
        fields.done().map(|()| change)
    }

    pub(crate) fn request(self, actor: Actor, action: impl FnOnce(ImageName) -> CatalogAction) -> Request {
        Request { id: Some(self.id), ..catalog_request(actor, self.namespace, action(self.name)) }
    }
}

/// Encodes an image without a name.
pub(crate) fn content(state: &State, namespace: &Label, content: &ImageContent) -> v1::Image {
    let index = index_state(state, &ClusterImage::new(namespace, content.digest));
    v1::Image {
        index_status: index.status.into(),
        index_failure: index.failure,
        namespace: namespace.to_string(),
        name: String::new(),
        digest: content.digest.to_string(),
        media_type: content.media_type.to_string(),
        size_bytes: content
            .blobs
            .iter()
            .filter_map(|digest| state.blob(namespace, *digest))
            .map(|blob| blob.size_bytes)
            .sum(),
        create_time: 0,
        shared: false,
    }
}

pub(crate) fn image(state: &State, found: FoundImage<'_>) -> v1::Image {
    let name = found.name.map_or_default(ToString::to_string);
    v1::Image {
        name,
        create_time: found.time.0,
        shared: found.is_shared,
        ..content(state, found.namespace, found.content)
    }
}

/// A decoded `ListImagesRequest`.
pub(crate) struct ImageQuery {
    /// The position of a shared image has no namespace.
    paging: Paging<(Option<Label>, ImageName)>,
    repository: Option<ImageName>,
}

impl ImageQuery {
    pub(crate) fn decode(wire: &v1::ListImagesRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let size = PAGE_SIZES.choose(&mut fields, wire.page_size);
        let paging = Paging::decode(&mut fields, &wire.namespace, size, &wire.page_token, |token| {
            let (namespace, name) = token.split_once('/')?;
            Some((namespace.parse().ok(), name.parse().ok()?))
        });
        let repository = fields.optional("repository", &wire.repository);
        fields.done().map(|()| Self { paging, repository })
    }

    pub(crate) fn page(&self, state: &State) -> Page<v1::Image> {
        // Shared images come first. `first` is the namespace in which the page continues, once they are done.
        let (first, after) = self.paging.after.clone().unwrap_or_default();
        let shared = state.shared_images().filter(|image| first.is_none() && image.name > Some(&after));
        let namespaces = state.catalog_namespaces().filter(|namespace| self.paging.includes(namespace));
        let tags = self.repository.as_ref().map(ImageName::all_tags);
        let (start, end) = tags.map_or_else(Default::default, |tags| (tags.start, Some(tags.end)));
        let end = end.as_ref();
        let own = namespaces.filter(|namespace| Some(*namespace) >= first.as_ref()).flat_map(|namespace| {
            let after: &ImageName =
                if Some(namespace) == first.as_ref() { (&after).max(&start) } else { &start };
            state
                .images_after(namespace, after.clone())
                .take_while(move |image| end.is_none() || image.name < end)
        });
        let wanted = self.repository.as_ref().map(ImageName::repository);
        let found = shared
            .chain(own)
            .filter(|image| wanted.is_none() || image.name.map(ImageName::repository) == wanted);
        self.paging.cut(found.map(|found| image(state, found)), |last| {
            format!("{}/{}", if last.shared { "" } else { &last.namespace }, last.name)
        })
    }
}
