//! Pages of volumes and volume snapshots.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AgentId, Label, Reach, Rejection, SnapshotName, State, Timestamp, Volume, VolumeKey, VolumeKind,
    VolumeName, VolumeSnapshot,
};

use crate::services::convert::Fields;
use crate::services::convert::paging::{DEFAULT_PAGE_SIZE, Page, PageSizes, Paging};

/// An item takes less than 2 KiB.
const PAGE_SIZES: PageSizes = PageSizes { default: DEFAULT_PAGE_SIZE, max: 1_000 };

/// A decoded `ListVolumesRequest`.
pub(crate) struct VolumeQuery {
    paging: Paging<VolumeKey>,
    agent: Option<AgentId>,
    named_only: bool,
}

impl VolumeQuery {
    pub(crate) fn decode(wire: &v1::ListVolumesRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let size = PAGE_SIZES.choose(&mut fields, wire.page_size);
        let paging = Paging::decode(&mut fields, &wire.namespace, size, &wire.page_token, |token| {
            let (namespace, rest) = token.split_once('/')?;
            let (name, created) = rest.split_once('/')?;
            Some((VolumeName::parse(namespace.parse().ok()?, name).ok()?, Timestamp(created.parse().ok()?)))
        });
        let agent = fields.optional("agent_id", &wire.agent_id);
        fields.done().map(|()| Self { paging, agent, named_only: wire.named_only })
    }

    pub(crate) fn page<'a>(&self, state: &'a State, reach: &Reach) -> Page<&'a Volume> {
        let paging = &self.paging;
        let token = |last: &&Volume| format!("{}/{}", last.name, last.created.0);
        let in_namespace = |volume: &&Volume| paging.includes(&volume.name.namespace);
        // The token of a page names a volume that was examined, so those of others are skipped before that.
        let is_reached = |volume: &&Volume| reach.includes(volume.owner.as_ref());
        let is_wanted = |volume: &&Volume| !self.named_only || volume.name.kind == VolumeKind::Named;
        let Some(agent) = &self.agent else {
            let start = paging.start(|namespace, base| {
                (VolumeName { namespace, base, kind: VolumeKind::Named }, Timestamp(i64::MIN))
            });
            return paging.scan(
                state.volumes_from(start).take_while(in_namespace).filter(is_reached),
                is_wanted,
                token,
            );
        };
        let key = |volume: &&Volume| (volume.name.clone(), volume.created);
        let is_next = |volume: &&Volume| paging.after.as_ref().is_none_or(|after| *after < key(volume));
        let mut pinned: Vec<_> = state
            .volumes_pinned_to(agent)
            .filter(in_namespace)
            .filter(is_reached)
            .filter(is_wanted)
            .filter(is_next)
            .collect();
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
        let size = PAGE_SIZES.choose(&mut fields, wire.page_size);
        let paging = Paging::decode(&mut fields, &wire.namespace, size, &wire.page_token, |token| {
            let (namespace, name) = token.split_once('/')?;
            Some(SnapshotName { namespace: namespace.parse().ok()?, name: name.parse().ok()? })
        });
        let name = fields.optional("name", &wire.name);
        fields.done().map(|()| Self { paging, name })
    }

    pub(crate) fn page<'a>(&self, state: &'a State, reach: &Reach) -> Page<&'a VolumeSnapshot> {
        let is_reached = |snapshot: &&VolumeSnapshot| reach.includes(snapshot.owner.as_ref());
        if let Some(name) = self.exact_name().filter(|_| self.paging.after.is_none()) {
            let items = state.volume_snapshot_named(&name).filter(is_reached).into_iter().collect();
            return Page { items, next_token: String::new() };
        }
        let start = self.paging.start(|namespace, name| SnapshotName { namespace, name });
        let snapshots = state
            .volume_snapshots_from(start)
            .take_while(|snapshot| self.paging.includes(&snapshot.name.namespace))
            .filter(is_reached)
            .filter(|snapshot| self.name.as_ref().is_none_or(|name| *name == snapshot.name.name));
        self.paging.cut(snapshots, |last| last.name.to_string())
    }

    fn exact_name(&self) -> Option<SnapshotName> {
        Some(SnapshotName { namespace: self.paging.namespace.clone()?, name: self.name.clone()? })
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::VolumeCommand;
    use test_lives::world::World;

    use super::*;

    /// Each namespace has the volumes and snapshots `0` and `z`. `default` also has two pinned homes.
    fn world() -> World {
        let mut world = World::with_volumes();
        for namespace in ["a", "default", "x"] {
            for name in ["z", "0"] {
                let volume = VolumeName::parse(namespace.parse().unwrap(), name).unwrap();
                world.run_volume(VolumeCommand::Create {
                    name: volume.clone(),
                    size_bytes: None,
                    from: None,
                });
                world.run_volume(VolumeCommand::CreateSnapshot {
                    name: volume.base.clone(),
                    volume,
                    ready: None,
                });
            }
        }
        world.run_with_home("web");
        world.run_with_home("db");
        world
    }

    /// Follows the tokens, and returns the names of all pages.
    fn all_pages(page: impl Fn(String) -> Page<String>) -> Vec<String> {
        let Page { items: mut names, next_token: mut token } = page(String::new());
        while !token.is_empty() {
            let Page { items: more, next_token: next } = page(token);
            assert!(!more.is_empty(), "the last page must have no token");
            names.extend(more);
            token = next;
        }
        names
    }

    #[test]
    fn named_only_omits_the_volumes_of_sandboxes() {
        let world = world();
        let names = all_pages(|page_token| {
            let wire = v1::ListVolumesRequest {
                namespace: "default".into(),
                named_only: true,
                page_size: 1,
                page_token,
                ..Default::default()
            };
            VolumeQuery::decode(&wire)
                .unwrap()
                .page(&world.state, &Reach::default())
                .map(|volume| volume.name.short())
        });
        assert_eq!(names, ["0", "z"]);
    }

    #[test]
    fn pages_of_volumes_cover_their_filter_once_and_in_order() {
        let world = world();
        let list = |namespace: &str, agent: &str, page_size| {
            all_pages(|page_token| {
                let namespace = namespace.into();
                let agent_id = agent.into();
                let wire = v1::ListVolumesRequest {
                    namespace,
                    agent_id,
                    page_size,
                    page_token,
                    ..Default::default()
                };
                VolumeQuery::decode(&wire)
                    .unwrap()
                    .page(&world.state, &Reach::default())
                    .map(|volume| volume.name.short())
            })
        };
        for size in 0..4 {
            assert_eq!(list("", "", size), ["0", "z", "0", "db.home", "web.home", "z", "0", "z"]);
            assert_eq!(list("default", "", size), ["0", "db.home", "web.home", "z"]);
            assert_eq!(list("", "a1", size), ["db.home", "web.home"]);
            assert!(list("a", "a1", size).is_empty() && list("b", "", size).is_empty());
        }
    }

    #[test]
    fn pages_of_snapshots_cover_their_filter_once_and_in_order() {
        let world = world();
        let list = |namespace: &str, name: &str| {
            all_pages(|page_token| {
                let namespace = namespace.into();
                let name = name.into();
                let wire =
                    v1::ListVolumeSnapshotsRequest { namespace, name, page_size: 1, page_token, read: None };
                SnapshotQuery::decode(&wire)
                    .unwrap()
                    .page(&world.state, &Reach::default())
                    .map(|snapshot| snapshot.name.to_string())
            })
        };
        assert_eq!(list("default", ""), ["default/0", "default/z"]);
        assert_eq!(list("", "z"), ["a/z", "default/z", "x/z"]);
    }

    #[test]
    fn every_invalid_field_is_named() {
        let namespace = "NO".into();
        let agent_id = "NO".into();
        let page_token = "default/data".into();
        let wire = v1::ListVolumesRequest {
            namespace,
            agent_id,
            page_size: 1_001,
            page_token,
            ..Default::default()
        };
        let Err(Rejection::Invalid(violations)) = VolumeQuery::decode(&wire) else {
            panic!("it is accepted")
        };
        let fields: Vec<&str> = violations.iter().map(|violation| violation.field.as_str()).collect();
        assert_eq!(fields, ["page_size", "page_token", "namespace", "agent_id"]);
    }
}
