//! Tracks which agents have which images, according to heartbeats. Placement prefers agents that have the image.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use sandkeeper_proto::image_name::{self, DEFAULT_TAG, Parts};
use sandkeeper_statemachine::AgentId;

use super::reporter::ReporterId;

/// Agents by image, and images by agent. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Images {
    /// Sorted agents, by the full image name that they report.
    agents: OrdMap<String, Arc<Vec<AgentId>>>,
    reported: OrdMap<AgentId, Reported>,
}

#[derive(Clone, Debug)]
struct Reported {
    by: ReporterId,
    images: Arc<BTreeSet<String>>,
}

impl Images {
    /// Replaces an agent's images.
    pub(crate) fn set(&mut self, agent: &AgentId, reporter: ReporterId, images: Vec<String>) {
        let images = Arc::new(BTreeSet::from_iter(images));
        let reported =
            self.reported.insert(agent.clone(), Reported { by: reporter, images: Arc::clone(&images) });
        let before = reported.map_or_default(|reported| reported.images);
        // Most lists differ from the last one by one image, and a large fleet has many agents with each.
        for gone in before.difference(&images) {
            self.remove(agent, gone);
        }
        for new in images.difference(&before) {
            let agents = Arc::make_mut(self.agents.entry(new.clone()).or_default());
            if let Err(place) = agents.binary_search(agent) {
                agents.insert(place, agent.clone());
            }
        }
    }

    /// Forgets the images of an ended session, unless a newer session has reported since.
    pub(crate) fn forget(&mut self, agent: &AgentId, reporter: ReporterId) {
        if self.reported.get(agent).is_some_and(|reported| reported.by == reporter) {
            self.set(agent, reporter, Vec::new());
            self.reported.remove(agent);
        }
    }

    fn remove(&mut self, agent: &AgentId, image: &String) {
        let Some(agents) = self.agents.get_mut(image) else { return };
        let agents = Arc::make_mut(agents);
        agents.retain(|other| other != agent);
        if agents.is_empty() {
            self.agents.remove(image);
        }
    }

    /// The agents that have an image, however its name is written.
    pub(crate) fn agents_with(&self, image: &str) -> Option<&[AgentId]> {
        // Skip name parsing if no agent reports images, as with runtimes that need none.
        if self.agents.is_empty() || image.is_empty() {
            return None;
        }
        let agents = self.agents.get(image).or_else(|| self.agents.get(&full_name(image)));
        agents.map(|agents| agents.as_slice())
    }
}

/// The name in the form that agents report. A digest takes precedence over a tag.
fn full_name(image: &str) -> String {
    let Parts { registry, repository, tag, digest, .. } = image_name::split(image);
    match digest {
        Some(digest) => format!("{registry}/{repository}@{digest}"),
        None => format!("{registry}/{repository}:{}", tag.unwrap_or(DEFAULT_TAG)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(id: &str) -> AgentId {
        id.parse().expect("a good id")
    }

    #[test]
    fn an_image_is_found_however_it_is_written() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let mut images = Images::default();
        assert_eq!(images.agents_with("busybox"), None);
        let reported = ["docker.io/library/busybox:latest", &format!("docker.io/library/busybox@{digest}")];
        images.set(&agent("a"), (1, 1), reported.map(str::to_owned).to_vec());
        let just_a = [agent("a")];
        for name in [
            "busybox",
            "busybox:latest",
            "library/busybox",
            "docker.io/library/busybox:latest",
            &format!("busybox@{digest}"),
            &format!("busybox:1.36@{digest}"),
        ] {
            assert_eq!(images.agents_with(name), Some(&just_a[..]), "{name}");
        }
        for name in ["busybox:1.36", "ghcr.io/library/busybox", "", "Not A Name"] {
            assert_eq!(images.agents_with(name), None, "{name}");
        }
    }

    #[test]
    fn a_new_list_replaces_the_old_one() {
        let mut images = Images::default();
        images.set(&agent("a"), (1, 1), vec!["x".into(), "y".into()]);
        images.set(&agent("b"), (1, 1), vec!["y".into()]);
        images.set(&agent("a"), (1, 2), vec!["z".into()]);
        assert_eq!(images.agents_with("x"), None);
        assert_eq!(images.agents_with("y"), Some(&[agent("b")][..]));
        // The older session ends late.
        images.forget(&agent("a"), (1, 1));
        assert_eq!(images.agents_with("z"), Some(&[agent("a")][..]));
        images.forget(&agent("a"), (1, 2));
        images.forget(&agent("b"), (1, 1));
        assert!(images.agents.is_empty() && images.reported.is_empty());
    }
}
