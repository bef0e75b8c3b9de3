//! Malformed rules and secrets. These tests need no root.

use cluster_tests::{Cluster, ClusterOptions, Security, by_name, run_command};
use sandkeeper_client::v1;

use super::rig::{HEADER, KEY, set_secret};

/// A flag without its `--egress-`, its value, and a part of the error.
const MALFORMED: [(&str, &str, &str); 10] = [
    ("allow", "https://pypi.org", "scheme"),
    ("allow", "pypi..org", "empty label"),
    ("allow", "pypi.org:70000", "port"),
    ("allow", "*.com", "top-level domain"),
    ("deny", "*", "top-level domain"),
    ("deny", "a*.example.com", "first label"),
    ("header", "api.test=A: hunter2\r\nB: c", "line break"),
    ("header", "*.api.test=A: hunter2", "exact name"),
    ("header", "api.test=Host: hunter2", "controls the connection"),
    ("header", "api.test=A: ${secret:MISSING}", "MISSING"),
];

#[tokio::test(flavor = "multi_thread")]
async fn malformed_rules_and_unknown_secrets_are_explained() {
    let agent_flags = vec!["--runtime=simulated".to_owned()];
    let options = ClusterOptions {
        nodes: 1,
        agents: 1,
        agent_flags,
        security: Security::Secured,
        ..Default::default()
    };
    let cluster = Cluster::start_with(options).await;
    let client = cluster.client();
    for (flag, value, says) in MALFORMED {
        for line in ["create bad --image app", "template create bad --image app"] {
            let mut command = cluster.admin_command(&format!("{line} --egress-{flag}"));
            command.arg(value);
            let ended = run_command(command).await;
            assert!(matches!(ended.code, Some(1 | 2)) && ended.stderr.contains(says), "{ended:#?}");
        }
        // The server must not rely on the command line.
        let error = client.create(request(flag, vec![value.to_owned()])).await.unwrap_err().to_string();
        assert!(error.contains(says) && !error.contains("hunter2"), "{error}");
    }
    let many =
        |count: usize, form: &str| (0..count).map(|number| form.replace('#', &number.to_string())).collect();
    for (flag, values, says) in [
        ("allow", vec!["forbidden.test\0.api.test".to_owned()], "characters"),
        ("allow", many(257, "host#.test"), "256"),
        ("deny", many(65, "192.0.2.#"), "64"),
        ("header", many(33, "host#.test=A: b"), "32"),
    ] {
        let error = client.create(request(flag, values)).await.unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
    assert!(client.get(by_name("bad"), v1::ReadOptions::default()).await.is_err());

    let long = "hunter2".repeat(1_200);
    for (name, value, says) in [
        ("KEY", "hunter2\nB: c", "line break"),
        ("KEY", "", "1 to"),
        ("KEY", &long, "8192"),
        ("a b", "hunter2", "name"),
    ] {
        let secret =
            v1::SetSecretRequest { name: name.to_owned(), value: value.to_owned(), ..Default::default() };
        let error = client.set_secret(secret).await.unwrap_err().to_string();
        assert!(error.contains(says) && !error.contains("hunter2"), "{error}");
    }
    cluster.try_cli("secret delete KEY").await.failed_saying(&["KEY"]);
    set_secret(&cluster, KEY).await;
    cluster.try_cli(&format!("create bad -n other --image app {HEADER}")).await.failed_saying(&["KEY"]);
    let rules = Some(v1::EgressRules { egress: None, deny: vec!["*.com".to_owned()] });
    let policy = v1::SetEgressPolicyRequest { namespace: "default".to_owned(), rules, ..Default::default() };
    let error = client.set_egress_policy(policy).await.unwrap_err().to_string();
    assert!(error.contains("top-level domain"), "{error}");
}

fn request(flag: &str, values: Vec<String>) -> v1::CreateSandboxRequest {
    let (mut options, mut egress) = (v1::SandboxOptions::default(), None);
    match flag {
        "allow" => egress = Some(v1::Egress { allow: values }),
        "deny" => options.egress_deny = values,
        _ => options.egress_headers = values,
    }
    let (name, image) = ("bad".to_owned(), "app".to_owned());
    v1::CreateSandboxRequest { name, image, egress, options: Some(Box::new(options)), ..Default::default() }
}
