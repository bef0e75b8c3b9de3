//! What grows, and what is measured meanwhile.

use std::time::Duration;

use cluster_tests::scrape;
use sandkeeper_client::v1;

use super::operations::{Operation, PAGE, TEAM, plain};

const BRIEFLY: Duration = Duration::from_secs(1);
/// An agent samples a new sandbox twice before it counts as idle, and a new stream has more heartbeats.
const BACKED_OFF: Duration = Duration::from_secs(11);

/// Something of which a cluster can have many.
pub struct Dimension {
    pub name: &'static str,
    pub usual: u32,
    /// The time for background work to finish after it has grown.
    pub settle: Duration,
    /// The runtime and the slots of its own agent.
    pub agent: Option<(&'static str, u32)>,
    /// Adds one.
    pub add: Operation,
    pub operations: &'static [(&'static str, Operation)],
}

/// Turns a call into an [`Operation`].
macro_rules! op {
    ($rig:ident => $call:expr) => {
        |$rig| {
            Box::pin(async move {
                Box::pin($call).await.map(drop)?;
                Ok(())
            })
        }
    };
}

/// The operation that sends a request about the team's namespace.
macro_rules! read {
    ($method:ident, $request:ident $(, $field:ident: $value:expr)*) => {
        op!(rig => rig.user.$method(v1::$request { namespace: TEAM.into(), $($field: $value,)* ..Default::default() }))
    };
}

/// What is measured in every dimension, besides an idle second.
pub const EVERYWHERE: &[(&str, Operation)] = &[
    ("plain create and terminate", op!(rig => rig.cycle(plain(&rig.name())))),
    ("scrape metrics", op!(rig => async { scrape(&rig.metrics).await.map_err(anyhow::Error::msg) })),
];

pub const DIMENSIONS: &[Dimension] = &[
    Dimension {
        name: "sandboxes",
        usual: 30,
        settle: BACKED_OFF,
        agent: Some(("process", 4_096)),
        add: op!(rig => rig.create(rig.on_own_agent())),
        operations: &[
            ("create and terminate there", op!(rig => rig.cycle(rig.on_own_agent()))),
            ("exec", op!(rig => rig.run_true())),
            ("list a page", read!(list, ListSandboxesRequest, page_size: PAGE)),
            ("list agents", op!(rig => rig.admin.list_agents(v1::ReadOptions::default()))),
        ],
    },
    Dimension {
        name: "images",
        usual: 200,
        settle: BRIEFLY,
        agent: None,
        add: op!(rig => rig.push(rig.name())),
        operations: &[
            ("pull", op!(rig => rig.pull())),
            ("list a page", read!(list_images_page, ListImagesRequest, page_size: PAGE)),
            ("list tags", read!(list_images, ListImagesRequest, repository: "n0".into())),
            ("push over a tag", op!(rig => rig.push("n0".into()))),
        ],
    },
    Dimension {
        name: "blobs",
        usual: 500,
        settle: BRIEFLY,
        agent: None,
        add: op!(rig => rig.upload()),
        operations: &[
            ("upload", op!(rig => rig.upload())),
            ("push over a tag", op!(rig => rig.push("n0".into()))),
            ("pull", op!(rig => rig.pull())),
        ],
    },
    Dimension {
        name: "volumes",
        usual: 1_000,
        settle: BRIEFLY,
        agent: None,
        add: op!(rig => rig.create_volume()),
        operations: &[("create and delete", op!(rig => rig.cycle_volume()))],
    },
    Dimension {
        name: "mounts",
        usual: 40,
        settle: BRIEFLY,
        agent: Some(("simulated", 4_096)),
        add: op!(rig => rig.create(rig.with_disk())),
        operations: &[("create and terminate with a disk", op!(rig => rig.cycle(rig.with_disk())))],
    },
    Dimension {
        name: "templates",
        usual: 400,
        settle: BRIEFLY,
        agent: None,
        add: op!(rig => rig.create_template()),
        operations: &[
            ("create and delete", op!(rig => rig.cycle_template())),
            ("claim and terminate", op!(rig => rig.claim())),
        ],
    },
    Dimension {
        name: "jobs",
        usual: 500,
        settle: BRIEFLY,
        agent: Some(("process", 1)),
        add: op!(rig => rig.queue_job()),
        operations: &[
            ("queue one and start one", op!(rig => rig.advance(rig.queue_job()))),
            ("get", op!(rig => rig.get_job())),
            ("list a page", read!(list_jobs, ListJobsRequest, limit: PAGE)),
            ("count the queue", read!(job_queue, GetJobQueueRequest)),
        ],
    },
    Dimension {
        name: "waiting-disks",
        usual: 400,
        settle: BRIEFLY,
        agent: Some(("simulated", 1)),
        add: op!(rig => rig.queue_disk()),
        operations: &[("queue one and start one", op!(rig => rig.advance(rig.queue_disk())))],
    },
    Dimension {
        name: "streams",
        usual: 50,
        settle: BACKED_OFF,
        agent: Some(("process", 1)),
        add: op!(rig => rig.follow_logs()),
        operations: &[("exec", op!(rig => rig.run_true()))],
    },
    Dimension {
        name: "watches",
        usual: 100,
        settle: BRIEFLY,
        agent: None,
        add: op!(rig => rig.watch()),
        operations: &[],
    },
    Dimension {
        name: "namespaces",
        usual: 200,
        settle: BRIEFLY,
        agent: None,
        add: op!(rig => rig.add_namespace()),
        operations: &[
            ("list own sandboxes", read!(list, ListSandboxesRequest)),
            ("get own usage", read!(get_usage, GetUsageRequest)),
            ("push over a tag", op!(rig => rig.push("n0".into()))),
        ],
    },
];
