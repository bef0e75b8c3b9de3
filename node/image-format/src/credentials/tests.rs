use serde_json::{Value, json};

use super::*;

/// `me:secret`
const AUTH: &str = "bWU6c2VjcmV0";

fn password(user: &str, password: &str) -> Login {
    Login::Password { user: user.to_owned(), password: password.to_owned() }
}

#[tokio::test]
async fn logins_are_found_by_host() {
    let config = json!({"auths": {
        "https://index.docker.io/v1/": {"auth": AUTH},
        "http://url.test:5000/v2/": {"auth": AUTH},
        "wrapped.test": {"auth": "bWU6\nYTpiYw=="},
        "fields.test": {"auth": "", "username": "me", "password": "secret", "identitytoken": ""},
        "identity.test": {"auth": AUTH, "identitytoken": "refresh"},
        "bearer.test": {"registrytoken": "access"},
    }});
    for (host, login) in [
        ("docker.io", password("me", "secret")),
        ("url.test:5000", password("me", "secret")),
        ("url.test", Login::Anonymous),
        ("wrapped.test", password("me", "a:bc")),
        ("fields.test", password("me", "secret")),
        ("identity.test", Login::IdentityToken("refresh".to_owned())),
        ("bearer.test", Login::RegistryToken("access".to_owned())),
    ] {
        assert_eq!(
            find_in(config.to_string().as_bytes(), host, Dialect::Docker, "/none/").await,
            Ok(login),
            "{host}"
        );
    }
}

#[tokio::test]
async fn empty_values_mean_no_login() {
    for text in [
        "",
        " \n",
        "{}",
        r#"{"auths": null, "credsStore": "", "credHelpers": null}"#,
        r#"{"auths": {"a.test": {}}, "credHelpers": {"a.test": ""}}"#,
        r#"{"auths": {"a.test": {"auth": ""}, "b.test": null}}"#,
    ] {
        assert_eq!(
            find_in(text.as_bytes(), "a.test", Dialect::Docker, "/none/").await,
            Ok(Login::Anonymous),
            "{text}"
        );
    }
}

#[tokio::test]
async fn helpers_come_before_the_file() {
    let dir = tempfile::tempdir().unwrap();
    for (name, script) in [
        ("store", r#"echo "{\"Username\": \"store\", \"Secret\": \"$1 $(cat)\"}""#),
        ("token", r#"echo '{"Username": "<token>", "Secret": "refresh"}'"#),
        ("empty", "echo credentials not found in native keychain; exit 1"),
        ("locked", "echo the keychain is locked >&2; exit 1"),
        ("endless", "exec yes"),
    ] {
        // If this process wrote the file, a concurrent fork could keep it open and make it unexecutable.
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
        let written = Command::new("sh").args(["-c", write]).arg(dir.path().join(name)).arg(script).status();
        assert!(written.await.unwrap().success());
    }
    let prefix = format!("{}/", dir.path().display());
    let find = async |config: Value| {
        find_in(config.to_string().as_bytes(), "a.test", Dialect::Docker, &prefix).await
    };
    for (store, helpers, login) in [
        ("store", json!({"b.test": "token"}), password("store", "get a.test")),
        ("store", json!({"a.test": "token"}), Login::IdentityToken("refresh".to_owned())),
        ("store", json!({"a.test": ""}), password("me", "secret")),
        ("empty", json!({}), password("me", "secret")),
        ("missing", json!({}), password("me", "secret")),
    ] {
        let config =
            json!({"auths": {"a.test": {"auth": AUTH}}, "credsStore": store, "credHelpers": helpers});
        assert_eq!(find(config).await, Ok(login), "{store} {helpers}");
    }
    assert_eq!(find(json!({"credsStore": "empty"})).await, Ok(Login::Anonymous));
    for (store, reason) in [("missing", "cannot run"), ("locked", "is locked"), ("endless", "more than")] {
        let error = find(json!({"auths": {"a.test": {}}, "credsStore": store})).await.unwrap_err();
        assert!(error.contains(reason) && error.contains(store), "{error}");
    }
}

#[tokio::test]
async fn an_unusable_file_is_reported_without_its_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.json");
    assert!(find("a.test", Some(&file)).await.unwrap_err().0.starts_with("cannot read"));
    for (text, reason) in [
        (r#"{"auths": {"a.test": "hunter2"}}"#, "line 1, column"),
        (r#"{"auths": {"a.test": {"auth": "hunter2"}}}"#, "not USER:PASSWORD"),
    ] {
        std::fs::write(&file, text).unwrap();
        let error = find("a.test", Some(&file)).await.unwrap_err().0;
        assert!(
            error.contains(reason) && error.contains("config.json") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn the_longest_matching_path_selects_the_login() {
    let entry = |user: &str| json!({"username": user, "password": "secret"});
    let config =
        json!({"auths": {"a.test": entry("host"), "a.test/team": entry("team"), "b.test/team": entry("b")}});
    for (name, dialect, login) in [
        ("a.test/team/app", Dialect::Podman, password("team", "secret")),
        ("a.test/team2/app", Dialect::Podman, password("host", "secret")),
        ("b.test/app", Dialect::Podman, Login::Anonymous),
        ("b.test/app", Dialect::Docker, password("b", "secret")),
    ] {
        assert_eq!(
            find_in(config.to_string().as_bytes(), name, dialect, "/none/").await,
            Ok(login),
            "{name}"
        );
    }
}
