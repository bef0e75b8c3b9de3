//! Tells agents the images of the newest templates, so that they have them before a create needs them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_control_leader::sessions::Session;
use sandkeeper_control_wire::cluster_image;
use sandkeeper_proto::v1::{self, server_message};
use sandkeeper_statemachine::{ClusterImage, Shape, State};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How often a node checks whether the templates have changed.
const INTERVAL: Duration = Duration::from_secs(1);
/// The newest templates that are considered, and the most images for one agent. A namespace may have thousands.
const CANDIDATES: usize = 256;
const IMAGES_PER_AGENT: usize = 16;

/// Images, newest first, with what their templates need of an agent.
pub type TemplateImages = Vec<(ClusterImage, Shape)>;

/// Returns a watch of the newest templates' images, and the task that updates it until `stop`.
pub fn follow(
    replica: Replica,
    stop: CancellationToken,
) -> (watch::Receiver<TemplateImages>, impl Future<Output = ()> + Send + 'static) {
    let (sender, images) = watch::channel(Vec::new());
    let task = async move {
        let mut seen = (0, 0);
        while stop.run_until_cancelled(sleep(INTERVAL)).await.is_some() {
            let state =
                replica.look(|view| (view.state.template_images_stamp() != seen).then(|| view.state.clone()));
            let Some(state) = state else { continue };
            seen = state.template_images_stamp();
            let newest = newest(&state);
            sender.send_if_modified(|known| {
                let is_modified = *known != newest;
                *known = newest;
                is_modified
            });
        }
    };
    (images, task)
}

fn newest(state: &State) -> TemplateImages {
    let mut templates: Vec<_> = state
        .templates()
        .filter(|template| template.spec.instance.template.cluster_image.is_some())
        .collect();
    templates.sort_unstable_by_key(|template| Reverse(template.revision));
    // Namespaces take turns.
    let mut counts = HashMap::<_, usize>::new();
    let mut turns = Vec::new();
    for template in templates {
        let turn = counts.entry(&template.name.namespace).or_default();
        *turn += 1;
        turns.push((*turn, &template.spec.instance.template));
    }
    turns.sort_by_key(|(turn, _)| *turn);
    let specs = turns.into_iter().take(CANDIDATES).map(|(_, spec)| spec);
    specs.filter_map(|spec| Some((*spec.cluster_image.clone()?, spec.shape()))).collect()
}

/// Sends the images that the session's agent could run, unless they are those in `sent`.
pub(super) fn send(session: &Session, all: &TemplateImages, sent: &mut Vec<v1::ClusterImage>) {
    let usable = all.iter().filter(|(_, shape)| session.spec.could_run(shape));
    let mut images: Vec<_> = usable.map(|(image, _)| cluster_image(image)).collect();
    images.dedup();
    images.truncate(IMAGES_PER_AGENT);
    if images != *sent {
        sent.clone_from(&images);
        let body = Some(server_message::Body::Prefetch(v1::Prefetch { images }));
        // If the outbox is full, the agent gets the list from another node, or fetches an image when it needs it.
        let _ = session.outbox.try_send(Ok(v1::ServerMessage { body, ..v1::ServerMessage::default() }));
    }
}
