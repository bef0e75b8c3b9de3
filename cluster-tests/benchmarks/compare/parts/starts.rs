//! Latency from a create request to a running process.

use std::process::{Command, Stdio};
use std::time::Instant;

use cluster_tests::{Cluster, ClusterOptions, Security, shell};
use sandkeeper_client::v1;
use sandkeeper_load::median;

use crate::compare::args::Args;
use crate::compare::progress::Progress;
use crate::compare::section::Section;

/// Starts per round.
const STARTS: u16 = 40;

const DESCRIPTION: &str = "\
- **Sandkeeper** is a STRONG create with the `process` runtime, from request to response. The response is sent once the
  agent has reported the process as running and a majority has stored that report.
- **fork and exec** starts the same program directly.";

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let slots = u64::from(args.rounds * STARTS);
    let options =
        ClusterOptions { agents: 1, slots, security: Security::Secured, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    let client = cluster.client();
    let (mut ours, mut plain) = (Vec::new(), Vec::new());
    for round in 0..args.rounds {
        progress.set_step(format!("round {} of {}", round + 1, args.rounds));
        for number in 0..STARTS {
            let create = v1::CreateSandboxRequest {
                mode: v1::Mode::Strong.into(),
                command: vec!["sleep".into(), "600".into()],
                ..shell(&format!("web-{round}-{number}"), "")
            };
            let began = Instant::now();
            client.create(create).await?;
            ours.push(began.elapsed().as_secs_f64() * 1e3);
        }
        for _ in 0..STARTS {
            let began = Instant::now();
            let mut child = Command::new("sleep").arg("600").stdin(Stdio::null()).spawn()?;
            plain.push(began.elapsed().as_secs_f64() * 1e3);
            child.kill()?;
            child.wait()?;
        }
    }
    section.paragraph(DESCRIPTION);
    let rows = [("Sandkeeper", &mut ours), ("fork and exec", &mut plain)].map(|(whose, all)| {
        all.sort_by(f64::total_cmp);
        let p50 = median(all);
        let p99 = all[all.len() * 99 / 100];
        vec![whose.to_owned(), all.len().to_string(), format!("{p50:.2}"), format!("{p99:.2}")]
    });
    section.table(&["Method", "Starts", "p50 ms", "p99 ms"], rows);
    Ok(())
}
