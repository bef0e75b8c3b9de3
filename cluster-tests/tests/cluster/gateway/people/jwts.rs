//! The exchange of JWTs: bad input, files that programs sign in with, and expiry.

use std::fs;

use cluster_tests::{Process, eventually, run_command};
use futures::{StreamExt as _, stream};
use sandkeeper_client::Code;
use serde_json::json;

use super::issuer::{Issuer, exchange};
use super::start;
use crate::gateway::harness::Gateways;
use crate::teams::audit::logged;

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_jwt_is_refused_with_its_reason_and_logged() {
    let cluster = start(1).await;
    let issuer = Issuer::add(&cluster, "").await;
    let http = Gateways::start(&cluster, 1).await;
    let now = jsonwebtoken::get_current_timestamp();
    // Some providers list hundreds of groups.
    let good = issuer.jwt("ann", &json!({"padding": "x".repeat(20 << 10)}));
    let payload = good.split('.').nth(1).unwrap();
    let changed = |changes| issuer.jwt("ann", &changes);
    let cases = [
        (changed(json!({"iss": "https://other.test"})), "no issuer of this cluster"),
        (changed(json!({"aud": "other"})), "claim aud"),
        (changed(json!({"exp": now - 3_600})), "has expired"),
        (changed(json!({"nbf": now + 3_600})), "not valid yet"),
        (changed(json!({"exp": null})), "lacks the claim exp"),
        (changed(json!({"sub": null})), "claim sub"),
        (changed(json!({"groups": null})), "lacks groups"),
        (changed(json!({"groups": ["sales"]})), "no rule admits ann@example.com"),
        (changed(json!({"email_verified": false})), "has not verified"),
        (changed(json!({"padding": "x".repeat(32 << 10)})), "limit of 32768 bytes"),
        (Issuer::new().jwt("ann", &json!({})), "signature"),
        // The headers name the algorithms `none` and `HS256`.
        (format!("eyJhbGciOiJub25lIn0.{payload}."), "unsigned"),
        (format!("eyJhbGciOiJIUzI1NiJ9.{payload}.AAAA"), "asymmetric"),
    ];
    for (jwt, reason) in cases {
        let refusal = exchange(&cluster, jwt.clone()).await.unwrap_err().to_string();
        assert!(refusal.contains(reason) && !refusal.contains("ops"), "{reason}: {refusal}");
        let reply = http.http(0).without_token().post("/v1/login", &json!({"jwt": jwt})).await;
        assert!(matches!(reply.status, 400 | 401 | 403) && reply.text.contains(reason), "{reply:?}");
    }
    let refusal = exchange(&cluster, "x".repeat(100 << 10)).await.unwrap_err();
    assert!(refusal.to_string().contains("at most 65536 bytes"), "{refusal}");
    logged(|| cluster.log_of(0), "action=sign-in, outcome=refused").await;
    assert!(!cluster.log_of(0).contains(payload));
    let login = http.http(0).without_token().post("/v1/login", &json!({"jwt": good})).await.json(200);
    let me = http.http(0).with_token(login["token"].as_str().unwrap()).get("/v1/whoami").await.json(200);
    assert_eq!(me["owner"], json!({"id": "corp:id-ann", "name": "ann@example.com"}));
}

/// A control node's own limit is higher than a busy machine can exceed.
#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_limits_the_rate_of_sign_ins() {
    let cluster = start(1).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0).without_token();
    let attempt = async |_| http.post("/v1/login", &json!({})).await.status;
    eventually("a flood is limited", || async {
        let statuses: Vec<_> = stream::iter(0..500).map(attempt).buffer_unordered(16).collect().await;
        statuses.contains(&429).then_some(()).ok_or_else(|| statuses[0].to_string())
    })
    .await;
    gateways.http(0).get("/v1/whoami").await.json(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_outlasts_its_login_and_the_leader_by_rereading_its_jwt_file() {
    let mut cluster = start(3).await;
    let issuer = Issuer::add(&cluster, "--login-ttl 10s").await;
    let file = cluster.folder().join("job.jwt");
    let folder = cluster.folder().to_owned();
    let job = |cluster: &cluster_tests::Cluster, line: &str| {
        let mut command = cluster.command(line);
        command.env("SANDKEEPER_CA_FILE", cluster.ca_file()).env("SANDKEEPER_JWT_FILE", &file);
        command
    };
    assert!(run_command(job(&cluster, "list")).await.stderr.contains("cannot read the JWT file"));
    fs::write(&file, issuer.jwt("job", &json!({}))).unwrap();
    assert_eq!(run_command(job(&cluster, "create web --mode strong -- exec sleep 600")).await.code, Some(0));

    let script =
        format!("exec web -- cd {}; echo open; until [ -e done ]; do sleep 0.1; done", folder.display());
    let log = folder.join("exec.log");
    let mut running = Process::start(job(&cluster, &script), &log);
    eventually("the command runs", || async {
        let text = fs::read_to_string(&log).unwrap();
        if text.contains("open") { Ok(()) } else { Err(text) }
    })
    .await;
    // A renewal shows under the new address only if it has read the file again.
    fs::write(&file, issuer.jwt("job", &json!({"email": "renewed@example.com"}))).unwrap();
    let unrenewed = issuer.login(&cluster, "other", "eng").await;
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    eventually("a later login has expired", || async {
        let asked = cluster.client_with_token(&unrenewed).who_am_i().await;
        asked
            .is_err_and(|error| error.code() == Some(Code::Unauthenticated))
            .then_some(())
            .ok_or("it works".to_owned())
    })
    .await;
    assert!(cluster.cli("owner list").await.contains("renewed@example.com"));
    fs::write(folder.join("done"), "").unwrap();
    assert_eq!(running.wait(), Some(0), "{}", fs::read_to_string(&log).unwrap());

    eventually("the expired logins are deleted", || async {
        let listed = cluster.cli("token list").await;
        if listed.contains("login-") { Err(listed) } else { Ok(()) }
    })
    .await;
    cluster.terminate_all().await;
}
