//! A sandbox's record in containerd: labels for operators and lookups, and the whole spec. It outlives the agent, the
//! guard and the data directory.

use std::collections::HashMap;
use std::path::Path;

use containerd_api::services::containers::v1::Container;
use prost_types::Any;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::spec::{SandboxSpec, is_usable_id};
use sandkeeper_system::unix_time;
use sandkeeper_vocabulary::labels::containerd::{
    AGENT, CLUSTER, CREATED, DATA_DIR, EXPIRES, GENERATION, NAME, NAMESPACE, SPEC, SPEC_TYPE,
};

/// Identifies the agent that owns a container.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) agent_id: String,
    pub(super) data_dir: String,
}

impl Owner {
    /// The labels that mark a resource as this agent's.
    pub(super) fn labels(&self) -> [(String, String); 2] {
        [(AGENT.to_owned(), self.agent_id.clone()), (DATA_DIR.to_owned(), self.data_dir.clone())]
    }

    /// Whether these labels mark a resource as this agent's.
    pub(super) fn has(&self, labels: &HashMap<String, String>) -> bool {
        labels.contains_key(AGENT) && !self.is_foreign(labels)
    }

    /// Whether it is another agent's. A missing data directory is assumed to have been moved to ours.
    fn is_foreign(&self, labels: &HashMap<String, String>) -> bool {
        let Some(agent_id) = labels.get(AGENT) else { return false };
        let elsewhere = |dir: &String| *dir != self.data_dir && Path::new(dir).exists();
        *agent_id != self.agent_id || labels.get(DATA_DIR).is_some_and(elsewhere)
    }
}

/// Whether a container is, or was, a sandbox of some cluster.
pub(super) fn is_of_a_cluster(labels: &HashMap<String, String>) -> bool {
    labels.get(CLUSTER).is_some_and(|cluster| !cluster.is_empty())
}

/// The labels of a sandbox's container.
pub(super) fn labels(
    spec: &SandboxSpec,
    owner: &Owner,
    expires_at: Option<BootTime>,
) -> HashMap<String, String> {
    let mut labels = HashMap::from([
        (CLUSTER.to_owned(), spec.cluster_id.clone()),
        (NAMESPACE.to_owned(), spec.namespace.clone()),
        (NAME.to_owned(), spec.name.clone()),
        (GENERATION.to_owned(), spec.generation.to_string()),
        (CREATED.to_owned(), spec.create_timestamp.to_string()),
    ]);
    labels.extend(owner.labels());
    labels.extend(expires_at.map(|at| (EXPIRES.to_owned(), in_unix_nanos(at).to_string())));
    labels
}

/// The spec as an extension of its container.
pub(super) fn extensions(spec: &SandboxSpec) -> HashMap<String, Any> {
    let value = serde_json::to_vec(spec).expect("a spec has no maps with keys that JSON can't have");
    HashMap::from([(SPEC.to_owned(), Any { type_url: SPEC_TYPE.to_owned(), value })])
}

/// A sandbox as recorded in its container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) spec: SandboxSpec,
    pub(super) expires_at: Option<BootTime>,
}

/// Reads the record. `None`: it belongs to another agent, or cannot be a sandbox. An unlabelled container is unmanaged,
/// and is named by its id.
pub(super) fn read(container: &Container, owner: &Owner) -> Option<Record> {
    let label = |key: &str| container.labels.get(key);
    if owner.is_foreign(&container.labels) || !is_usable_id(&container.id) {
        return None;
    }
    let stored = container.extensions.get(SPEC).and_then(|any| serde_json::from_slice(&any.value).ok());
    let mut spec = stored.unwrap_or_else(|| SandboxSpec {
        name: label(NAME).unwrap_or(&container.id).clone(),
        namespace: label(NAMESPACE).cloned().unwrap_or_default(),
        image: container.image.clone(),
        ..SandboxSpec::default()
    });
    // The labels are newer, because adoption changes them.
    spec.sandbox_id.clone_from(&container.id);
    spec.cluster_id = label(CLUSTER).cloned().unwrap_or_default();
    spec.generation = label(GENERATION).and_then(|text| text.parse().ok()).unwrap_or(1);
    spec.create_timestamp = label(CREATED).and_then(|text| text.parse().ok()).unwrap_or(0);
    let expires_at = label(EXPIRES).and_then(|text| text.parse().ok()).map(from_unix_nanos);
    Some(Record { spec, expires_at })
}

/// The labels that change when a cluster adopts it.
pub(super) fn adoption(owner: &Owner, cluster_id: &str) -> HashMap<String, String> {
    let labels =
        [(CLUSTER, cluster_id), (GENERATION, "1")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    labels.into_iter().chain(owner.labels()).collect()
}

fn unix_nanos() -> i128 {
    unix_time::now().as_nanos() as i128
}

/// Converts to wall-clock time, for operators and for an agent that has lost its records.
pub(super) fn in_unix_nanos(at: BootTime) -> i128 {
    unix_nanos() + i128::from(at.0) - i128::from(BootTime::now().0)
}

fn from_unix_nanos(at: i128) -> BootTime {
    let remains = at - unix_nanos();
    BootTime::now().after_nanos(i64::try_from(remains).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn owner(agent_id: &str, data_dir: &str) -> Owner {
        Owner { agent_id: agent_id.to_owned(), data_dir: data_dir.to_owned() }
    }

    #[test]
    fn a_record_round_trips_through_its_container() {
        let spec = SandboxSpec {
            sandbox_id: "s".to_owned(),
            generation: 3,
            namespace: "prod".to_owned(),
            name: "web".to_owned(),
            create_timestamp: 17,
            image: "busybox".to_owned(),
            memory_bytes: 5,
            cluster_id: "blue".to_owned(),
            ..SandboxSpec::default()
        };
        let expires_at = BootTime::now().after(Duration::from_secs(100));
        let container = Container {
            id: "s".to_owned(),
            labels: labels(&spec, &owner("a", "/tmp"), Some(expires_at)),
            extensions: extensions(&spec),
            ..Container::default()
        };
        let record = read(&container, &owner("a", "/tmp")).unwrap();
        assert_eq!(record.spec, spec);
        assert!(record.expires_at.unwrap().until(expires_at) < Duration::from_secs(1));
        assert_eq!(read(&container, &owner("b", "/tmp")), None, "it is another agent's");
        assert_eq!(read(&container, &owner("a", "/")), None, "it is another cluster's agent of that id");
        let mut moved = container.clone();
        moved.labels.insert(DATA_DIR.to_owned(), "/nonexistent".to_owned());
        assert!(read(&moved, &owner("a", "/tmp")).is_some(), "its folder was moved");
    }

    #[test]
    fn a_container_without_labels_is_known_by_its_id_and_belongs_to_no_cluster() {
        let mut container = Container { id: "legacy".to_owned(), ..Container::default() };
        let spec = read(&container, &owner("a", "/tmp")).unwrap().spec;
        assert_eq!((spec.name.as_str(), spec.generation, spec.cluster_id.as_str()), ("legacy", 1, ""));
        container.labels.extend(adoption(&owner("a", "/tmp"), "blue"));
        assert_eq!(read(&container, &owner("a", "/tmp")).unwrap().spec.cluster_id, "blue");
        assert_eq!(read(&container, &owner("b", "/tmp")), None);
    }
}
