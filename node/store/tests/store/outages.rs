//! S3 servers that are down, hung or misconfigured.

use std::net::{SocketAddr, TcpListener};
use std::pin::pin;

use sandkeeper_store::{Error, Progress, Store};
use test_minio::Minio;
use test_ports::Ports;

use crate::fixture::{Fixture, MIB, roots, run_until};

async fn open(bucket: &str, address: SocketAddr, environment: Vec<(String, String)>) -> Result<Store, Error> {
    Store::open_with(&format!("s3://{bucket}?endpoint=http://{address}").parse().unwrap(), environment).await
}

fn unknown_credentials() -> Vec<(String, String)> {
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.to_owned(), "hunter2".to_owned())).into()
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(result: Result<T, Error>, expected: &str) {
    let error = result.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, Error::Unavailable { .. }) && text.contains(expected), "{text}");
    assert!(!text.contains("hunter2"), "{text}");
}

#[tokio::test]
async fn a_closed_port_is_unavailable() {
    let ports = Ports::take(1);
    let store = open("volumes", ports.socket(0), unknown_credentials()).await.unwrap();
    assert_unavailable(store.check().await, "refused");
}

#[tokio::test]
async fn a_plain_endpoint_needs_credentials() {
    let ports = Ports::take(1);
    let error = open("volumes", ports.socket(0), Vec::new()).await.unwrap_err();
    assert!(error.to_string().contains("set AWS_ACCESS_KEY_ID"), "{error}");
}

#[tokio::test]
async fn a_missing_identity_is_reported_as_missing_credentials() {
    let ports = Ports::take(2);
    let url = format!("s3://volumes?endpoint=https://{}", ports.socket(0)).parse().unwrap();
    let environment = vec![("AWS_METADATA_ENDPOINT".to_owned(), format!("http://{}", ports.socket(1)))];
    let store = Store::open_with(&url, environment).await.unwrap();
    assert_unavailable(store.check().await, "no credentials; set AWS_ACCESS_KEY_ID");
}

#[tokio::test]
#[ignore = "waits 20 s for the deadline"]
async fn a_hung_store_is_unavailable() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let store = open("volumes", listener.local_addr().unwrap(), unknown_credentials()).await.unwrap();
    assert_unavailable(store.check().await, "did not finish within 20 s");
}

#[tokio::test]
#[ignore = "needs minio"]
async fn an_outage_is_not_damage_and_the_upload_resumes() {
    let mut minio = Minio::start();
    let mut f = Fixture::minio(&minio, "outage").await;
    let first = f.change(0..10, None).await;

    let unknown_user = open("volumes", minio.address(), unknown_credentials()).await.unwrap();
    assert_unavailable(unknown_user.check().await, "InvalidAccessKeyId");
    let no_bucket = open("absent", minio.address(), minio.environment()).await.unwrap();
    assert_unavailable(no_bucket.check().await, "NoSuchBucket");
    assert_unavailable(no_bucket.verify(&first.reference).await, "NoSuchBucket");

    f.write(0..40 * MIB);
    let (mut upload, progress) = (f.next_upload(Some(&first)), Progress::default());
    {
        let mut attempt = pin!(f.store.upload(&mut upload, &progress));
        assert!(run_until(attempt.as_mut(), || progress.done() > 0).await.is_none());
        minio.stop();
        assert_unavailable(attempt.await, "cannot write");
    }
    let sent = progress.done();
    let (restored, collected) = tokio::join!(f.restore(&first), f.collect(0, roots(&[])));
    assert_unavailable(restored, "refused");
    assert_unavailable(collected, "refused");

    minio.restart();
    let second = f.run(upload).await.unwrap().unwrap();
    let resent: u64 = f.objects(second.reference.name.strip_suffix("manifest").unwrap()).await.values().sum();
    assert!(resent < 41 * MIB - sent, "{resent} bytes after {sent}");
    f.assert_matches_image(&second).await;
}
