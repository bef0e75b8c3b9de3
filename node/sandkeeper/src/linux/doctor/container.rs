//! Tests this machine with a real container.

use nix::unistd::geteuid;
use sandkeeper_agent::RuntimeConfig;
use sandkeeper_agent::internal::apparmor;
use sandkeeper_setup::self_test::{self, ContainerTest, Download, Failure};

use super::finding::{Finding, Status};
use super::probe::Prober;
use super::services::Installation;

const CONTAINER: &str = "container";
/// The check of `--url`. The user has asked for it, so its failure is always an error.
pub const DOWNLOAD: &str = "download";

/// `earlier`: the findings about what the container needs.
pub async fn check(
    installation: &Installation,
    earlier: &[Finding],
    requested: Download,
    prober: Prober,
) -> Vec<Finding> {
    let is_ok = |check| earlier.iter().any(|finding| finding.check == check && finding.status == Status::Ok);
    let is_oci = installation.agent().is_none_or(|agent| matches!(agent.runtime, RuntimeConfig::Oci(_)));
    let has_egress = is_ok("egress");
    let mut findings = Vec::new();
    // This finding stands unless the container gets as far as the download.
    let mut download = Finding::new(
        DOWNLOAD,
        Status::Error,
        "not tried, because no container of the runtime oci has egress here",
        "Fix the findings above.",
    );
    if is_oci && is_ok("runtime") {
        let settings = installation.agent_file.clone();
        let test = ContainerTest { settings, has_egress, download: requested.clone() };
        let mut container = Finding::ok(CONTAINER, "a test container has started, and reaches its bridge");
        match self_test::container(test).await {
            Ok(()) if has_egress => download = Finding::ok(DOWNLOAD, "the container has downloaded the URL"),
            Ok(()) => {}
            Err(Failure::Container(error)) => {
                let remedy = "Fix that cause. The kernel's log may have more about it.";
                container = Finding::new(
                    CONTAINER,
                    Status::Error,
                    format!("a test container has failed: {error}"),
                    remedy,
                );
            }
            Err(Failure::Download(error)) => {
                let remedy = "Check the firewall and the name servers. In a company's network, pass \
                              --proxy and --trust-ca.";
                download = Finding::new(
                    DOWNLOAD,
                    Status::Error,
                    format!("the container's download has failed: {error}"),
                    remedy,
                );
            }
        }
        findings.push(container);
        findings.extend(profile(prober).await);
    }
    findings.extend(requested.url.map(|_| download));
    findings
}

async fn profile(prober: Prober) -> Option<Finding> {
    prober.run_infallible(apparmor::lacks_container_profile).await.ok()?.then(|| {
        Finding::new(
            "apparmor",
            // As root, the test has tried to load it.
            if geteuid().is_root() { Status::Warning } else { Status::Note },
            "the host's AppArmor profiles confine programs with the same paths in containers",
            format!("Run `{}`.", apparmor::install_command()),
        )
    })
}
