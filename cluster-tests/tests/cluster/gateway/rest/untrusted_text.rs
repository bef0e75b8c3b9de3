//! Errors are short and repeat no secrets, and users' text cannot control a terminal.

use cluster_tests::shell;
use sandkeeper_client::text::is_control;
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::super::harness::Gateways;
use super::simulated;

const CONTROLS: &str = "a\x1b[2J\r\u{9b}\u{202e}\u{2066}b";

fn assert_plain(text: &str) {
    assert!(!text.contains(|c| c != '\n' && is_control(c)), "{text:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_are_short_plain_and_free_of_secrets() {
    let cluster = simulated(1, 8).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let (http, token) = (gateways.http(0), &gateways.token);
    let check = |error: &str| {
        assert!(error.len() < 2_000, "{} bytes", error.len());
        assert!(!error.contains(&token[4..]) && !error.contains("hunter2"), "{error}");
        assert_plain(error);
    };
    for input in [token.clone(), "X".repeat(50_000), CONTROLS.to_owned()] {
        let refused = cluster.client().create(shell(&input, "true")).await.unwrap_err();
        check(&refused.to_string());
        for (path, body) in [
            ("/v1/sandboxes", json!({ "name": input, "command": ["true"] })),
            ("/v1/sandboxes", json!({ &input: 1 })),
            ("/v1/sandboxes", json!({ "secret_envs": format!("KEY=hunter2{input}") })),
            ("/sandboxes", json!({ "templateID": input })),
            ("/sandboxes", json!({ "templateID": "base", "envVars": format!("KEY=hunter2{input}") })),
        ] {
            let reply = http.post(path, &body).await;
            assert!((400..500).contains(&reply.status), "{path}: {}", reply.status);
            check(&reply.text);
        }
        for line in ["", "get", "list -o", "create a --cpu", "create a --secret-env-file"] {
            let ended = cluster.command(line).arg(&input).output().unwrap();
            assert!(!ended.status.success(), "{line}");
            check(&String::from_utf8_lossy(&ended.stderr));
        }
    }
    for line in [
        "create a --secret-env KEY hunter2",
        "create a --secret-env A=1 B=hunter2 -- true",
        "create a --secret-env-file=KEY=hunter2 -- true",
    ] {
        let ended = cluster.try_cli(line).await;
        assert!(ended.stderr.contains("[redacted]"), "{ended:?}");
        check(&ended.stderr);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_output_format_escapes_control_characters() {
    let cluster = simulated(1, 8).await;
    let pairs = || [("NOTE".to_owned(), CONTROLS.to_owned())].into();
    let request = v1::CreateSandboxRequest { labels: pairs(), envs: pairs(), ..shell("web", CONTROLS) };
    cluster.client().create(request).await.unwrap();
    for command in ["get web", "list", "history web", "explain web"] {
        for format in ["table", "json", "yaml"] {
            assert_plain(&cluster.cli(&format!("{command} -o {format}")).await);
        }
    }
    assert!(cluster.cli("get web").await.contains(r"NOTE=a\u{1b}[2J\r\u{9b}\u{202e}\u{2066}b"));
    let shown: Value = serde_json::from_str(&cluster.cli("get web -o json").await).unwrap();
    assert_eq!(shown["sandbox"]["labels"]["NOTE"], CONTROLS);
}
