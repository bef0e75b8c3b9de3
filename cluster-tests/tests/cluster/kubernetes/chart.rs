//! Checks of the chart that need no API server.

use std::fs;
use std::process::Command;

use cluster_tests::{Ended, run_command};

use super::repository;

async fn helm(arguments: &str) -> Ended {
    let mut command = Command::new("helm");
    command.current_dir(repository()).args(arguments.split(' ')).arg("deploy/helm/sandkeeper");
    run_command(command).await
}

#[tokio::test]
#[ignore = "needs helm"]
async fn the_base_is_the_rendered_chart() {
    // Versions of Helm differ in blank lines.
    fn lines(text: &str) -> Vec<&str> {
        text.lines().filter(|line| !line.trim().is_empty()).collect()
    }
    let rendered = helm("template sandkeeper").await;
    assert_eq!(rendered.code, Some(0), "{}", rendered.stderr);
    let base = fs::read_to_string(repository().join("deploy/kustomize/sandkeeper.yaml")).unwrap();
    assert!(
        lines(&rendered.stdout) == lines(&base),
        "run the command in deploy/kustomize/kustomization.yaml"
    );
    let image = format!("image: \"sandkeeper:{}\"", sandkeeper_proto::PRODUCT_VERSION);
    assert!(base.contains(&image), "update appVersion in Chart.yaml");
}

#[tokio::test]
#[ignore = "needs helm"]
async fn agents_avoid_the_kubelets_eviction_by_default() {
    let rendered = helm("template --set agent.settings.slots=4 sandkeeper").await.stdout;
    for line in ["disk_reserve = \"20%\"", "priorityClassName: system-node-critical", "kind: ResourceQuota"] {
        assert!(rendered.contains(line), "{line}");
    }
    let own_class = helm("template --set agent.priorityClassName=high sandkeeper").await.stdout;
    assert!(own_class.contains("priorityClassName: high") && !own_class.contains("ResourceQuota"));
    let no_class = helm("template --set agent.priorityClassName=null sandkeeper").await.stdout;
    assert!(no_class.contains("DaemonSet") && !no_class.contains("priorityClassName"));
}

#[tokio::test]
#[ignore = "needs helm"]
async fn the_chart_takes_all_options_and_names_bad_values() {
    let linted = helm("lint --strict -f cluster-tests/tests/scripts/kubernetes/all-options.yaml").await;
    assert_eq!(linted.code, Some(0), "{linted:#?}");
    for (values, error) in [
        ("server.replicas=2", "replicas"),
        ("nonVoters.replicas=-1", "replicas"),
        ("server.settings.non_voter=true", "is set by the chart"),
        ("agent.slots=4", "slots"),
        ("agent.dataDir=relative", "dataDir"),
        ("server.settings.bootstrap_expect=5", "server.settings.bootstrap_expect is set by the chart"),
        ("agent.tlsSecret=a,agent.joinTokenSecret=b", "choose one"),
        ("agent.registrySecret=a,agent.settings.registry_config=b", "choose one"),
        (r"server.podLabels.app\.kubernetes\.io/component=agent", "is set by the chart"),
        ("gateway.podLabels.team=a/b", "podLabels"),
        ("server.extraVolumes[0].name=data", "is used by the chart"),
        ("agent.extraVolumeMounts[0].name=extra", "mountPath"),
    ] {
        let rendered = helm(&format!("template --set {values} sandkeeper")).await;
        assert!(rendered.code == Some(1) && rendered.stderr.contains(error), "{values}: {rendered:#?}");
    }
}

#[tokio::test]
#[ignore = "needs helm"]
async fn pods_get_their_labels_volumes_and_registry_logins() {
    let options = "-f cluster-tests/tests/scripts/kubernetes/all-options.yaml --set restore=true";
    // Non-voters have the second pod template in server.yaml.
    for (file, component, pods) in
        [("server", "server", 2), ("restore", "server", 1), ("agent", "agent", 1), ("gateway", "gateway", 1)]
    {
        let rendered = helm(&format!("template {options} -s templates/{file}.yaml sandkeeper")).await;
        assert_eq!(rendered.code, Some(0), "{}", rendered.stderr);
        let count = |text: &str| rendered.stdout.matches(text).count();
        // A label in a selector would be a further match.
        assert_eq!(count(&format!("\"example.com/team\": \"{component}\"")), pods, "{file}");
        assert_eq!(count(&format!("name: {component}-extra")), 2 * pods, "{file}");
        assert_eq!(count("imagePullSecrets:"), pods, "{file}");
        for text in ["SANDKEEPER_REGISTRY_CONFIG", "secretName: \"logins\""] {
            assert_eq!(count(text), usize::from(file == "agent"), "{file}: {text}");
        }
    }
}

#[tokio::test]
#[ignore = "needs helm"]
async fn the_renewal_job_may_patch_only_the_gateways_secret() {
    let rendered = helm("template --set gateway.tlsSecret=own sandkeeper").await.stdout;
    assert!(rendered.contains("resourceNames: [\"own\"], verbs: [patch]"));
    for (values, has_job) in [
        // `helm upgrade --reuse-values` from release 0.3.0 leaves the value unset.
        ("gateway.renewCertificate=null", true),
        ("gateway.renewCertificate=false", false),
        ("gateway.enabled=false", false),
    ] {
        let rendered = helm(&format!("template --set {values} sandkeeper")).await;
        assert_eq!(rendered.code, Some(0), "{}", rendered.stderr);
        assert_eq!(rendered.stdout.contains("kind: CronJob"), has_job, "{values}");
    }
}

#[tokio::test]
#[ignore = "needs helm"]
async fn agents_use_the_relay_if_only_control_nodes_have_credentials() {
    for (values, relay, credentials) in [
        ("server.storeCredentialsSecret=own", true, false),
        ("server.storeCredentialsSecret=own,agent.settings.store_access=direct", false, false),
        ("server.storeCredentialsSecret=own,storeCredentialsSecret=shared", false, true),
        // Values for release 0.2.0, with keys and with the machine's identity.
        ("storeCredentialsSecret=shared", false, true),
        ("server.settings.volume_store=s3://bucket", false, false),
    ] {
        let agent = helm(&format!("template -s templates/agent.yaml --set {values} sandkeeper")).await;
        assert_eq!(agent.code, Some(0), "{}", agent.stderr);
        assert_eq!(agent.stdout.contains("store_access = \"relay\""), relay, "{values}");
        assert_eq!(agent.stdout.contains("secretRef"), credentials, "{values}");
    }
}
