//! The client's uploads and downloads of blobs.

use std::io;
use std::time::Duration;

use cluster_tests::{Cluster, Security, eventually};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use sandkeeper_client::{Bytes, UploadError, blob_digest, v1};

use super::support::{options, saved, script};

const MIB: usize = 1 << 20;

#[track_caller]
fn reason(result: Result<v1::Blob, UploadError>) -> String {
    match result {
        Err(UploadError::Client(error)) => error.reason().unwrap_or_else(|| panic!("{error}")).to_owned(),
        other => panic!("not refused: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_upload_stores_nothing() {
    let cluster = Cluster::start_with(options(1, Security::Open)).await;
    let (client, data) = (cluster.client(), Bytes::from(vec![7; 100_000]));
    let any = v1::UploadBlobStart::default;
    let sized = |size| v1::UploadBlobStart { size_bytes: Some(size), ..any() };
    let endless = || stream::repeat(data.clone()).map(Ok);

    for start in
        [v1::UploadBlobStart { digest: blob_digest(b"other"), ..any() }, sized(99_999), sized(100_001)]
    {
        assert_eq!(reason(client.upload_blob_bytes(start, data.clone()).await), "BLOB_MISMATCH");
    }
    assert_eq!(reason(client.upload_blob(sized(10), endless()).await), "BLOB_MISMATCH");
    let broken = stream::iter([Ok(data.clone()), Err(io::Error::other("unplugged"))]);
    assert!(matches!(client.upload_blob(any(), broken).await, Err(UploadError::Source(_))));

    cluster.cli("quota set -n default --storage 1MiB").await;
    assert_eq!(reason(client.upload_blob(sized(2 << 20), stream::pending()).await), "QUOTA_EXCEEDED");
    assert_eq!(reason(client.upload_blob(any(), endless()).await), "QUOTA_EXCEEDED");
    let for_index = v1::UploadBlobStart { for_index: true, ..any() };
    assert_eq!(reason(client.upload_blob(for_index, endless()).await), "PERMISSION_DENIED");
    saved(&cluster, "big.tar", &["big"], &vec![7; 2 * MIB]);
    script(&cluster, "sk image import big.tar").await.failed_saying(&["QUOTA_EXCEEDED", "image prune"]);

    assert_eq!(cluster.cli("image list").await, "No images.\n");
    let keep =
        v1::KeepBlobsRequest { names: vec![blob_digest(&data), blob_digest(b"other")], ..Default::default() };
    assert_eq!(client.keep_blobs(keep).await.unwrap().blobs.len(), 0);
    assert_eq!(client.upload_blob_bytes(any(), data.clone()).await.unwrap().digest, blob_digest(&data));
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_survive_the_loss_of_their_node() {
    let mut cluster = Cluster::start_with(options(3, Security::Open)).await;
    let leader = cluster.wait_leader().await;
    let order = [0, 1, 2].map(|step| (leader + step) % 3);
    // This is more than the buffers between a node and a client hold.
    let chunks: Vec<_> = (0..48u8).map(|byte| Bytes::from(vec![byte; MIB])).collect();
    let (victim, mut attempts) = (&Mutex::new(cluster.nodes[leader].process.take()), 0);
    let open = || {
        attempts += 1;
        stream::iter(chunks.clone()).map(move |chunk| {
            // Dropping the process kills it.
            drop(victim.lock().take_if(|_| chunk[0] == 8));
            Ok(chunk)
        })
    };
    let blob =
        cluster.client_of(&order).upload_blob_from(v1::UploadBlobStart::default(), open).await.unwrap();
    assert!(attempts > 1);
    assert_eq!(blob.digest, blob_digest(&chunks.concat()));

    cluster.start_node(leader);
    cluster.wait_ready().await;
    let request = v1::DownloadBlobRequest { digest: blob.digest.clone(), ..Default::default() };
    let mut download = cluster.client_of(&order).download_blob(request).await.unwrap();
    let first = download.next().await.unwrap().unwrap();
    cluster.kill_node(leader);
    let rest = download.bytes(blob.size_bytes).await.unwrap();
    assert_eq!(blob_digest(&[first, rest].concat()), blob.digest);
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_outlast_an_outage_that_is_longer_than_their_deadline() {
    let mut cluster = Cluster::start_with(options(1, Security::Open)).await;
    let (data, any) = (Bytes::from(vec![7; 48 * MIB]), v1::UploadBlobStart::default);
    let blob = cluster.client().upload_blob_bytes(any(), data.clone()).await.unwrap();
    let client = cluster.client().with_deadline(Duration::from_secs(3));
    let request = v1::DownloadBlobRequest { digest: blob.digest, ..Default::default() };
    let download = client.download_blob(request).await.unwrap();
    let victim = &Mutex::new(cluster.nodes[0].process.take());
    let open = || stream::iter([Ok(data.slice(..MIB))]).inspect(move |_| drop(victim.lock().take()));
    let mut upload = Box::pin(client.upload_blob_from(any(), open));
    tokio::select! {
            early = &mut upload => panic!("{early:?}"),
            () = eventually("the node is killed", || async { victim.lock().is_none().then_some(()).ok_or_else(String::new) }) => {}
    }
    let mut both = Box::pin(futures::future::join(upload, download.bytes(blob.size_bytes)));
    assert!(tokio::time::timeout(Duration::from_secs(4), &mut both).await.is_err());
    cluster.start_node(0);
    let (uploaded, downloaded) = both.await;
    assert_eq!(uploaded.unwrap().digest, blob_digest(&data[..MIB]));
    assert_eq!(downloaded.unwrap().len(), data.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_blob_is_not_exported() {
    let cluster = Cluster::start_with(options(1, Security::Open)).await;
    saved(&cluster, "app.tar", &["app"], b"original");
    let export = "sk image import app.tar; sed -i s/original/modified/ $(grep -rl original store); sk image export app out.tar";
    script(&cluster, export).await.failed_saying(&["DATA_LOSS"]);
    assert_eq!(script(&cluster, "find . -name 'out.tar*'").await.stdout, "");
    let repaired =
        script(&cluster, "sk image import app.tar; sk image export app out.tar; grep -c original out.tar")
            .await;
    assert_eq!(repaired.code, Some(0), "{repaired:?}");
}
