//! Pages of volumes and volume snapshots. A token names the last item of its page, so any node can continue.

use std::ops::Bound;

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AgentId, Label, Rejection, SnapshotName, State, Timestamp, Volume, VolumeKey, VolumeKind, VolumeName,
    VolumeSnapshot,
};

use super::Fields;
use super::list::DEFAULT_PAGE_SIZE;

/// The most items of a page. An item takes less than 2 KiB.
const MAX_PAGE_SIZE: u32 = 1_000;

/// The part of a list request that volumes and snapshots have in common. `Key` is a position in the list.
struct Paging<Key> {
    namespace: Option<Label>,
    after: Option<Key>,
    size: usize,
}

impl<Key: Ord + Clone> Paging<Key> {
    fn decode(
        fields: &mut Fields,
        namespace: &str,
        size: u32,
        token: &str,
        parse: fn(&str) -> Option<Key>,
    ) -> Self {
        fields.require(
            size <= MAX_PAGE_SIZE,
            "page_size",
            format!("must be at most {MAX_PAGE_SIZE}, is {size}"),
        );
        let after = parse(token);
        fields.require(
            token.is_empty() || after.is_some(),
            "page_token",
            "is not a token returned by a list call",
        );
        let size = if size == 0 { DEFAULT_PAGE_SIZE } else { size } as usize;
        Self { namespace: fields.optional("namespace", namespace), after, size }
    }

    /// Where the page starts. `key` builds the first key that has a namespace and a name.
    fn start(&self, key: impl FnOnce(Label, Label) -> Key) -> Bound<Key> {
        // "0" sorts before every other label.
        let first =
            self.namespace.clone().zip("0".parse().ok()).map(|(namespace, name)| key(namespace, name));
        match (self.after.clone(), first) {
            (Some(after), first) if first.as_ref().is_none_or(|first| *first <= after) => {
                Bound::Excluded(after)
            }
            (_, first) => first.map_or(Bound::Unbounded, Bound::Included),
        }
    }

    fn includes(&self, namespace: &Label) -> bool {
        self.namespace.as_ref().is_none_or(|wanted| wanted == namespace)
    }

    /// The first items, and the token of the next page if there are more.
    fn cut<T>(
        &self,
        mut items: impl Iterator<Item = T>,
        token: impl FnOnce(&T) -> String,
    ) -> (Vec<T>, String) {
        let page: Vec<T> = items.by_ref().take(self.size).collect();
        let more = page.len() == self.size && items.next().is_some();
        let token = page.last().filter(|_| more).map(token).unwrap_or_default();
        (page, token)
    }
}

/// A decoded `ListVolumesRequest`.
pub(crate) struct VolumeQuery {
    paging: Paging<VolumeKey>,
    agent: Option<AgentId>,
}

impl VolumeQuery {
    pub(crate) fn decode(wire: &v1::ListVolumesRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let paging =
            Paging::decode(&mut fields, &wire.namespace, wire.page_size, &wire.page_token, |token| {
                let (namespace, rest) = token.split_once('/')?;
                let (name, created) = rest.split_once('/')?;
                Some((
                    VolumeName::parse(namespace.parse().ok()?, name).ok()?,
                    Timestamp(created.parse().ok()?),
                ))
            });
        let agent = fields.optional("agent_id", &wire.agent_id);
        fields.done().map(|()| Self { paging, agent })
    }

    /// The page, and the token of the next one.
    pub(crate) fn page<'a>(&self, state: &'a State) -> (Vec<&'a Volume>, String) {
        let paging = &self.paging;
        let token = |last: &&Volume| format!("{}/{}", last.name, last.created.0);
        let in_namespace = |volume: &&Volume| paging.includes(&volume.name.namespace);
        let Some(agent) = &self.agent else {
            let start = paging.start(|namespace, base| {
                (VolumeName { namespace, base, kind: VolumeKind::Named }, Timestamp(i64::MIN))
            });
            return paging.cut(state.volumes_from(start).take_while(in_namespace), token);
        };
        let key = |volume: &&Volume| (volume.name.clone(), volume.created);
        let is_next = |volume: &&Volume| paging.after.as_ref().is_none_or(|after| *after < key(volume));
        let mut pinned: Vec<_> =
            state.volumes_pinned_to(agent).filter(in_namespace).filter(is_next).collect();
        pinned.sort_by_cached_key(key);
        paging.cut(pinned.into_iter(), token)
    }
}

/// A decoded `ListVolumeSnapshotsRequest`.
pub(crate) struct SnapshotQuery {
    paging: Paging<SnapshotName>,
    name: Option<Label>,
}

impl SnapshotQuery {
    pub(crate) fn decode(wire: &v1::ListVolumeSnapshotsRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let paging =
            Paging::decode(&mut fields, &wire.namespace, wire.page_size, &wire.page_token, |token| {
                let (namespace, name) = token.split_once('/')?;
                Some(SnapshotName { namespace: namespace.parse().ok()?, name: name.parse().ok()? })
            });
        let name = fields.optional("name", &wire.name);
        fields.done().map(|()| Self { paging, name })
    }

    /// The page, and the token of the next one.
    pub(crate) fn page<'a>(&self, state: &'a State) -> (Vec<&'a VolumeSnapshot>, String) {
        let start = self.paging.start(|namespace, name| SnapshotName { namespace, name });
        let snapshots = state
            .volume_snapshots_from(start)
            .take_while(|snapshot| self.paging.includes(&snapshot.name.namespace))
            .filter(|snapshot| self.name.as_ref().is_none_or(|name| *name == snapshot.name.name));
        self.paging.cut(snapshots, |last| last.name.to_string())
    }
}
