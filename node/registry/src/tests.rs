//! The client against scripted registries on loopback.

use std::time::Duration;

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::*;
use test_containerd::mock::{Mock, Reply, Seen};

const MANIFEST: &str = r#"{"manifests": []}"#;
/// `me:secret`
const BASIC: &str = "Basic bWU6c2VjcmV0";

/// The image `app:1` of a mock, with a Docker config of its own.
struct Client {
    registry: Registry,
    config: RegistryConfig,
    _file: NamedTempFile,
}

fn client_with(mock: &Mock, login: &Value) -> Client {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(file.path(), json!({"auths": {&mock.host: login}}).to_string()).unwrap();
    let config = RegistryConfig { credentials: Some(file.path().to_owned()), ..RegistryConfig::default() };
    let name = ImageName::parse(&format!("{}/app:1", mock.host)).unwrap();
    Client { registry: Registry::origin(&name, &config), config, _file: file }
}

fn client(mock: &Mock) -> Client {
    client_with(mock, &json!({"username": "me", "password": "secret"}))
}

impl Client {
    async fn assert_manifest(&self) {
        let expected = (MANIFEST.into(), manifest::digest(MANIFEST.as_bytes()));
        let RawDocument { bytes, digest } = self.registry.document(None).await.unwrap();
        assert_eq!((bytes, digest), expected);
    }

    /// The error of one attempt.
    async fn error(&self) -> String {
        format!("{:?}", self.registry.try_document(None).await.unwrap_err())
    }
}

fn manifest() -> Reply {
    Reply::new(200, MANIFEST)
}

fn basic_challenge() -> Reply {
    Reply::new(401, "").with("www-authenticate", r#"Basic realm="test""#)
}

fn bearer_challenge(host: &str) -> Reply {
    Reply::new(401, "")
        .with("www-authenticate", &format!(r#"Bearer realm="http://{host}/token",service="test""#))
}

fn redirect(host: &str) -> Reply {
    Reply::new(307, "").with("location", &format!("http://{host}/elsewhere"))
}

fn is_anonymous(seen: &Seen) -> bool {
    seen.header("authorization").is_empty()
}

/// A registry that accepts any token of `tokens`.
async fn with_tokens(tokens: &Mock) -> Mock {
    let host = tokens.host.clone();
    Mock::start(move |seen| if is_anonymous(seen) { bearer_challenge(&host) } else { manifest() }).await
}

#[tokio::test]
async fn a_challenge_of_the_repository_or_of_the_root_is_followed() {
    let repository = Mock::start(|seen| match (&*seen.line, seen.header("authorization")) {
        ("GET /v2/", _) | (_, BASIC) => manifest(),
        _ => basic_challenge(),
    });
    client(&repository.await).assert_manifest().await;
    for status in [401, 403, 404, 429] {
        let root = Mock::start(move |seen| match (&*seen.line, seen.header("authorization")) {
            (_, BASIC) => manifest(),
            ("GET /v2/", _) => basic_challenge(),
            _ => Reply::new(status, ""),
        });
        client(&root.await).assert_manifest().await;
    }
}

#[tokio::test]
async fn a_rejected_token_is_replaced_once_for_all_requests() {
    let tokens = Mock::start(|seen| Reply::new(200, format!(r#"{{"token": "t{}"}}"#, seen.number))).await;
    let host = tokens.host.clone();
    let mock = Mock::start(move |seen| match (seen.line.contains("/blobs/"), seen.header("authorization")) {
        (false, "Bearer t0") | (true, "Bearer t1") => manifest(),
        _ => bearer_challenge(&host),
    })
    .await;
    let client = client(&mock);
    client.assert_manifest().await;
    let (one, two) = tokio::join!(client.registry.blob("sha256:1", 0), client.registry.blob("sha256:2", 0));
    assert!(one.is_ok() && two.is_ok());
    let seen = tokens.seen();
    let requests: Vec<_> = seen.iter().map(|seen| (&*seen.line, seen.header("authorization"))).collect();
    assert_eq!(requests, [("GET /token?scope=repository%3Aapp%3Apull&service=test", BASIC); 2]);
}

#[tokio::test]
async fn an_identity_token_is_exchanged_for_an_access_token() {
    let tokens = Mock::start(|_| Reply::new(200, r#"{"token": "", "access_token": "access"}"#)).await;
    let mock = with_tokens(&tokens).await;
    client_with(&mock, &json!({"identitytoken": "a+b"})).assert_manifest().await;
    let form = "grant_type=refresh_token&client_id=sandkeeper&refresh_token=a%2Bb\
                &scope=repository%3Aapp%3Apull&service=test";
    assert_eq!((&*tokens.seen()[0].line, &*tokens.seen()[0].body), ("POST /token", form));
    assert_eq!(mock.seen()[1].header("authorization"), "Bearer access");
}

#[tokio::test]
async fn a_denial_names_the_login() {
    let tokens = Mock::start(|_| Reply::new(401, "")).await;
    for mock in [Mock::start(|_| basic_challenge()).await, with_tokens(&tokens).await] {
        let error = client(&mock).error().await;
        assert!(error.starts_with("Unauthorized") && error.contains("check the password"), "{error}");
        let error = client_with(&mock, &json!({})).error().await;
        assert!(error.starts_with("Unauthorized") && error.contains("docker login"), "{error}");
    }
}

#[tokio::test]
async fn transient_errors_of_the_registry_and_the_token_service_are_retried() {
    let retried = |status| async move {
        let failure = move || Reply::new(status, r#"{"errors": [{"code": "UNKNOWN"}]}"#);
        let mock = Mock::start(move |seen| if seen.number == 0 { failure() } else { manifest() }).await;
        client(&mock).assert_manifest().await;
        // More failures than a denial is allowed.
        let token = || Reply::new(200, r#"{"token": "t"}"#);
        let tokens = Mock::start(move |seen| if seen.number < 3 { failure() } else { token() }).await;
        client(&with_tokens(&tokens).await).assert_manifest().await;
    };
    futures::future::join_all([408, 429, 503].map(retried)).await;
}

#[tokio::test]
async fn retry_after_is_taken_from_the_registry_and_the_token_service() {
    let busy = Mock::start(|_| Reply::new(429, "").with("retry-after", "15")).await;
    for mock in [&busy, &with_tokens(&busy).await] {
        let error = client(mock).registry.try_document(None).await.unwrap_err();
        assert!(matches!(error, RegistryError::Throttled(_, delay) if delay == Duration::from_secs(15)));
    }
}

#[tokio::test]
async fn a_missing_image_is_not_retried() {
    let mock = Mock::start(|_| Reply::new(404, "")).await;
    let error = client(&mock).registry.document(None).await.unwrap_err();
    assert!(matches!(error, RegistryError::Permanent(why) if why.contains("check the name")));
    assert_eq!(mock.seen().iter().filter(|seen| seen.line.contains("/manifests/")).count(), 1);
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_to_another_host() {
    let storage = Mock::start(|seen| match seen.header("range") {
        "bytes=5-" => Reply::new(206, "rest"),
        _ => bearer_challenge(seen.header("host")),
    })
    .await;
    let host = storage.host.clone();
    let mock = Mock::start(move |seen| match &*seen.line {
        _ if is_anonymous(seen) => basic_challenge(),
        "GET /elsewhere" => redirect(&host),
        _ => redirect(seen.header("host")),
    })
    .await;
    let client = client(&mock);
    assert!(client.registry.blob("sha256:1", 5).await.unwrap().starts_at_offset);
    // The challenge of the other host gets no credentials.
    assert!(client.error().await.starts_with("Unauthorized"));

    let host = storage.host.clone();
    let tokens = Mock::start(move |_| redirect(&host)).await;
    let error = client_with(&with_tokens(&tokens).await, &json!({"identitytoken": "secret"})).error().await;
    assert!(error.contains("redirected the login"), "{error}");
    for seen in storage.seen() {
        assert!(is_anonymous(&seen) && !seen.line.starts_with("POST"), "{seen:?}");
    }
}

#[tokio::test]
async fn the_target_of_a_redirect_gets_an_anonymous_token() {
    let tokens = Mock::start(|_| Reply::new(200, r#"{"token": "public"}"#)).await;
    let target = with_tokens(&tokens).await;
    let host = target.host.clone();
    client(&Mock::start(move |_| redirect(&host)).await).assert_manifest().await;
    assert!(tokens.seen().iter().all(is_anonymous));
    assert_eq!(target.seen()[1].header("authorization"), "Bearer public");
}

#[tokio::test]
async fn a_rejected_password_is_sent_once_for_each_attempt() {
    let mock = Mock::start(|_| basic_challenge()).await;
    let client = client(&mock);
    for _ in 0..3 {
        assert!(client.error().await.starts_with("Unauthorized"));
    }
    assert_eq!(mock.seen().iter().filter(|seen| !is_anonymous(seen)).count(), 3);
}

#[tokio::test]
async fn redirects_are_bounded() {
    let mock = Mock::start(|seen| match seen.number {
        0 => manifest(),
        _ => redirect(seen.header("host")),
    })
    .await;
    let client = client(&mock);
    client.assert_manifest().await;
    assert!(client.error().await.contains("redirected more than 10 times"));
}

#[tokio::test]
async fn a_loopback_registry_may_use_tls() {
    let mock = Mock::start_tls(|seen| if is_anonymous(seen) { basic_challenge() } else { manifest() }).await;
    client(&mock).assert_manifest().await;
}

#[tokio::test]
async fn manifests_and_tokens_are_bounded() {
    let mock = Mock::start(|seen| Reply::new(200, vec![b' '; MAX_DOCUMENT_BYTES + seen.number])).await;
    let manifests = client(&mock);
    assert_eq!(manifests.registry.document(None).await.unwrap().bytes.len(), MAX_DOCUMENT_BYTES);
    assert!(manifests.error().await.contains("a manifest of more than 8388608 bytes"));
    let tokens = Mock::start(|_| Reply::new(200, json!({"token": "t".repeat(1 << 20)}).to_string())).await;
    assert!(client(&with_tokens(&tokens).await).error().await.contains("sent more than 1048576 bytes"));
}

#[tokio::test]
async fn a_manifest_must_match_the_requested_or_announced_digest() {
    let other = manifest::digest(b"other");
    let announced = other.clone();
    let mock = Mock::start(move |_| manifest().with("docker-content-digest", &announced)).await;
    assert!(client(&mock).error().await.contains("does not match digest"));
    let mock = Mock::start(|_| manifest()).await;
    let client = client(&mock);
    assert!(client.registry.try_document(Some(&other)).await.is_err());
    let sha512 = manifest::digest_like("sha512:", MANIFEST.as_bytes());
    assert_eq!(
        client.registry.try_document(Some(&sha512)).await.unwrap().digest.len(),
        "sha512:".len() + 128
    );
}

#[tokio::test]
async fn a_mirror_gets_its_prefix_and_not_the_credentials_of_the_origin() {
    let (origin, mirror) = (Mock::start(|_| manifest()).await, Mock::start(|_| basic_challenge()).await);
    let mut client = client(&origin);
    for mirrored in ["127.0.0.1:1", &origin.host] {
        client.config.mirrors.push(format!("{mirrored}={}/cache", mirror.host).parse().unwrap());
    }
    let mirrors = Registry::mirrors(&client.registry.name, &client.config);
    assert_eq!(mirrors.len(), 1);
    assert!(matches!(mirrors[0].try_document(None).await, Err(RegistryError::Unauthorized(_))));
    let seen = mirror.seen();
    assert_eq!(seen[0].line, format!("GET /v2/cache/app/manifests/1?ns={}", origin.host));
    assert!(seen.iter().all(is_anonymous), "{seen:?}");
}

#[tokio::test]
async fn a_tag_is_checked_with_head_unless_that_gives_no_digest() {
    let digest = manifest::digest(MANIFEST.as_bytes());
    for (header, methods) in
        [(digest.clone(), "HEAD"), (String::new(), "HEAD GET"), ("x".to_owned(), "HEAD GET")]
    {
        let mock = Mock::start(move |seen| {
            if seen.line.starts_with("HEAD") {
                Reply::new(200, "").with("docker-content-digest", &header)
            } else {
                manifest()
            }
        })
        .await;
        assert_eq!(client(&mock).registry.digest().await.unwrap(), digest);
        let seen: Vec<_> =
            mock.seen().iter().map(|seen| seen.line.split(' ').next().unwrap().to_owned()).collect();
        assert_eq!(seen.join(" "), methods);
    }
}

#[tokio::test]
async fn a_broken_helper_matters_only_if_the_image_needs_a_login() {
    let with_broken_helper = |mock: &Mock| {
        let client = client(mock);
        std::fs::write(client.config.credentials.as_ref().unwrap(), r#"{"credsStore": "absent.exe"}"#)
            .unwrap();
        client
    };
    let tokens = Mock::start(|_| Reply::new(200, r#"{"token": "t"}"#)).await;
    with_broken_helper(&with_tokens(&tokens).await).assert_manifest().await;
    let private = Mock::start(|_| basic_challenge()).await;
    let error = with_broken_helper(&private).error().await;
    assert!(error.starts_with("Local") && error.contains("docker-credential-absent.exe"), "{error}");
}

#[tokio::test]
async fn a_denial_names_its_host_and_its_reason() {
    let filter = Mock::start(|_| Reply::new(403, "Blocked by the filter")).await;
    let location = format!("http://{}/data?signature=1", filter.host);
    let redirecting = Mock::start(move |_| Reply::new(307, "").with("location", &location)).await;
    let error = client(&redirecting).error().await;
    assert!(error.contains(&filter.host) && error.contains("Blocked by the filter"), "{error}");
    assert!(!error.contains("login") && !error.contains("signature"), "{error}");

    let expired = Mock::start(|seen| match seen.header("authorization") {
        BASIC => Reply::new(403, r#"{"errors": [{"code": "DENIED", "message": "Your token has expired."}]}"#),
        _ => basic_challenge(),
    })
    .await;
    let error = client(&expired).error().await;
    assert!(error.contains("denied access to user") && error.contains("has expired"), "{error}");
}

#[test]
fn docker_hub_is_reached_at_the_host_that_docker_uses() {
    for name in ["debian", "docker.io/library/debian", "index.docker.io/library/debian"] {
        let registry = Registry::origin(&ImageName::parse(name).unwrap(), &RegistryConfig::default());
        assert_eq!(registry.session.url("https", "").unwrap().host_str(), Some(DOCKER_HUB_API));
    }
}
