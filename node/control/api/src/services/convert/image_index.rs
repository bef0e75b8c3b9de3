//! The indexes of images: decoding the requests of agents, and describing an index.

use std::ops::Range;

use sandkeeper_proto::v1::{self, ImageIndexStatus};
use sandkeeper_statemachine::{
    AgentId, BlobDigest, ClusterImage, INDEXES_SINCE, IndexProgress, Label, LayerIndex, Rejection, State,
};

use super::Fields;

const MAX_RANGES: usize = 4_096;
const MIB: u64 = 1 << 20;

/// A decoded `ImageUse`.
pub(crate) struct ImageUse {
    pub namespace: Label,
    pub image: ClusterImage,
}

fn cluster_image(fields: &mut Fields, wire: Option<&v1::ClusterImage>) -> ClusterImage {
    let wire = wire.cloned().unwrap_or_default();
    ClusterImage {
        namespace: fields.label_or_default("image.namespace", &wire.namespace),
        digest: fields.parsed("image.digest", &wire.digest).unwrap_or_default(),
    }
}

pub(crate) fn image_use(wire: Option<&v1::ImageUse>) -> Result<ImageUse, Rejection> {
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("scope.namespace", wire.map_or("", |wire| &wire.namespace));
    let image = cluster_image(&mut fields, wire.and_then(|wire| wire.image.as_ref()));
    fields.done().map(|()| ImageUse { namespace, image })
}

/// A decoded `ReadIndexBlobRequest`.
pub(crate) struct BlobRanges {
    pub digest: BlobDigest,
    pub ranges: Vec<Range<u64>>,
}

pub(crate) fn blob_ranges(wire: &v1::ReadIndexBlobRequest) -> Result<BlobRanges, Rejection> {
    let mut fields = Fields::default();
    let digest = fields.parsed("digest", &wire.digest).unwrap_or_default();
    let ranges: Vec<_> =
        wire.ranges.iter().map(|range| range.offset..range.offset.saturating_add(range.length)).collect();
    let is_valid =
        ranges.len() <= MAX_RANGES && ranges.is_sorted_by(|first, second| first.end <= second.start);
    fields.require(is_valid, "ranges", format!("must be at most {MAX_RANGES}, ascend, and not overlap"));
    fields.done().map(|()| BlobRanges { digest, ranges })
}

/// A decoded `FinishIndexingRequest`.
pub(crate) struct Indexed {
    pub agent: AgentId,
    pub image: ClusterImage,
    pub result: Result<Vec<LayerIndex>, String>,
}

pub(crate) fn indexed(wire: v1::FinishIndexingRequest) -> Result<Indexed, Rejection> {
    let agent =
        wire.agent_id.parse().map_err(|_| Rejection::invalid("agent_id", "must be the id of an agent"))?;
    let mut fields = Fields::default();
    let image = cluster_image(&mut fields, wire.image.as_ref());
    let mut digest = |text: &str| fields.parsed("layers", text).unwrap_or_default();
    let layers = wire.layers.iter();
    let layers =
        layers.map(|wire| LayerIndex::new(digest(&wire.layer), digest(&wire.entries), digest(&wire.pack)));
    let result = if wire.failure.is_empty() { Ok(layers.collect()) } else { Err(wire.failure) };
    fields.done().map(|()| Indexed { agent, image, result })
}

/// The state of an image's index.
pub(crate) struct IndexState {
    pub status: ImageIndexStatus,
    pub failure: String,
}

pub(crate) fn index_state(state: &State, image: &ClusterImage) -> IndexState {
    let plain = |status| IndexState { status, failure: String::new() };
    let failed = |failure: &str| IndexState { status: ImageIndexStatus::Failed, failure: failure.to_owned() };
    match state.image_index(image).map(|index| (index, &index.progress)) {
        _ if state.cluster_version() < INDEXES_SINCE => plain(ImageIndexStatus::Unspecified),
        Some((_, IndexProgress::Failed(why))) => failed(why),
        Some((index, IndexProgress::Ready)) if state.is_intact_index(&image.namespace, index) => {
            plain(ImageIndexStatus::Ready)
        }
        Some((_, IndexProgress::Ready)) => failed("the index is damaged in the volume store"),
        _ if state.indexer_of(image).is_some() => plain(ImageIndexStatus::Indexing),
        _ => plain(ImageIndexStatus::Waiting),
    }
}

/// The layers that a new sandbox may load on demand, or why there are none.
pub(crate) fn usable_index(state: &State, image: &ClusterImage) -> v1::GetImageIndexResponse {
    let why_not = match index_state(state, image).status {
        ImageIndexStatus::Ready => "",
        ImageIndexStatus::Failed => "it has no usable index; see `sandkeeper image get`",
        _ => "it had no index yet",
    };
    let index = state.image_index(image).filter(|_| why_not.is_empty());
    let layers = index.into_iter().flat_map(|index| &index.layers).map(|index| v1::LayerIndex {
        layer: index.layer.to_string(),
        entries: index.entries.to_string(),
        pack: index.pack.to_string(),
    });
    v1::GetImageIndexResponse { layers: layers.collect(), why_not: why_not.to_owned() }
}

/// The sentences of an explanation about a sandbox's image. Each begins with a space.
pub(crate) fn describe(stats: &v1::ImageStats) -> String {
    if !stats.whole_reason.is_empty() {
        return format!(" Its image was unpacked whole, because {}.", stats.whole_reason);
    }
    let present = stats.present_bytes.div_ceil(MIB);
    let total = stats.total_bytes.div_ceil(MIB);
    let sentences = [
        Some(" Its image is loaded on demand.".to_owned()),
        (total > 0).then(|| format!(" The agent has {present} of {total} MiB.")),
        (stats.awaited_files > 0).then(|| format!(" Files that it is waiting for: {}.", stats.awaited_files)),
        (!stats.error.is_empty()).then(|| format!(" The last download failed: {}.", stats.error)),
    ];
    sentences.into_iter().flatten().collect()
}
