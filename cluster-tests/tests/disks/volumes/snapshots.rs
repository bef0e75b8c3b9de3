//! Snapshots, ready clones and forks.

use cluster_tests::store_objects::begin_outage;
use cluster_tests::{Cluster, eventually};
use sandkeeper_client::v1;

use super::steps::{
    FILE, HOME, MIB, checkpoint, create, exec, finish, options, read, read_snapshot, run_from, sandbox,
    snapshots, write,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_snapshot_never_changes_and_its_ready_clones_start_without_the_store() {
    let cluster = Cluster::start_with(options()).await;
    let source = create(&cluster, "source", HOME).await;
    let golden = write(&cluster, "source", FILE).await;
    cluster.cli("volume snapshot create golden --volume source.home").await;
    let first = snapshots(&cluster).await;
    write(&cluster, "source", FILE).await;
    cluster.cli("volume snapshot create golden --volume source.home").await;
    assert_eq!(snapshots(&cluster).await, first);

    cluster.cli("volume snapshot create golden --volume source.home --ready 1").await;
    cluster.cli("terminate source --wait").await;
    eventually("both agents have prepared a clone", || async {
        let found = snapshots(&cluster).await.remove(0);
        if (found.prepared_clones, found.wanted_clones) == (2, 2) {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    })
    .await;
    cluster.cli(&format!("agents cordon {}", source.agent_id)).await;
    let end_outage = begin_outage(&cluster);
    create(&cluster, "one", "--home-from golden").await;
    assert_eq!(read(&cluster, "one", FILE).await, golden);
    write(&cluster, "one", FILE).await;
    // The pool had one clone, so this one comes from the cached snapshot.
    create(&cluster, "two", "--home-from golden --home-size 64MiB").await;
    assert_eq!(read(&cluster, "two", FILE).await, golden);
    exec(&cluster, "two", "fallocate --length 40MiB /home/agent/big").await;
    end_outage();

    cluster.cli("volume create data --from golden").await;
    assert_eq!(cluster.cli("run --volume data:/data -- md5sum < /data/file").await.trim(), golden);
    assert_eq!(read_snapshot(&cluster, "golden").await, golden);
    finish(&cluster).await;
    cluster.cli("volume delete data").await;
    cluster.cli("volume snapshot delete golden").await;
    assert_eq!(snapshots(&cluster).await, []);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_fork_has_the_files_of_its_running_source_and_is_independent() {
    let cluster = Cluster::start_with(options()).await;
    let source = create(&cluster, "source", &format!("{HOME} --env COLOR=blue")).await;
    exec(&cluster, "source", "head -c 12M /dev/urandom > /home/agent/base").await;
    let base = read(&cluster, "source", "/home/agent/base").await;
    let full = checkpoint(&cluster, "source.home").await.uploaded_bytes;
    let shared = write(&cluster, "source", FILE).await;
    let increment = checkpoint(&cluster, "source.home").await.uploaded_bytes;
    assert!(full >= 12 * MIB && (2 * MIB..6 * MIB).contains(&increment), "{full}, then {increment} bytes");
    let unsaved = write(&cluster, "source", "/home/agent/unsaved").await;

    cluster.cli(&format!("agents cordon {}", source.agent_id)).await;
    cluster.cli("fork source copy --wait").await;
    assert_ne!(sandbox(&cluster, "copy").await.agent_id, source.agent_id);
    assert_eq!(read(&cluster, "copy", "/home/agent/unsaved").await, unsaved);
    assert_eq!(exec(&cluster, "copy", "echo $COLOR").await, "blue");
    let own = write(&cluster, "copy", FILE).await;
    assert_eq!(read(&cluster, "source", FILE).await, shared);
    let after = sandbox(&cluster, "source").await;
    assert_eq!((after.phase(), after.generation), (v1::Phase::Running, source.generation));

    cluster.cli("terminate source --wait").await;
    cluster.cli("stop copy --wait").await;
    cluster.cli("start copy --wait").await;
    assert_eq!(read(&cluster, "copy", FILE).await, own);
    assert_eq!(read(&cluster, "copy", "/home/agent/base").await, base);
    finish(&cluster).await;
}

/// Without syncs, only the freeze makes the image consistent. Each transaction updates a table, its index and a counter.
const WRITER: &str = "cd /home/agent && { echo '
        PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; BEGIN;
        CREATE TABLE items (id INTEGER PRIMARY KEY, value BLOB); CREATE INDEX by_value ON items (value);
        CREATE TABLE counter (n); INSERT INTO counter VALUES (0); COMMIT;'
    yes 'BEGIN; UPDATE counter SET n = n + 1; \
        REPLACE INTO items SELECT n % 1000, randomblob(500) FROM counter; COMMIT;'
    } | sqlite3 -bail -cmd '.timeout 60000' db";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and sqlite3"]
async fn a_database_that_is_written_without_pause_is_intact_in_20_of_20_checkpoints() {
    let cluster = Cluster::start_with(options()).await;
    cluster.cli(&format!("create db {HOME} --mode strong -- {WRITER}")).await;
    // The checks then run on the other agent, which has to download each checkpoint.
    cluster.cli(&format!("agents cordon {}", sandbox(&cluster, "db").await.agent_id)).await;
    let count = "sqlite3 -readonly /home/agent/db 'SELECT n FROM counter'";
    let check = "sqlite3 /home/agent/db 'PRAGMA integrity_check; SELECT n FROM counter'";
    let mut restored = 0_u64;
    for round in 0..20 {
        let committed = eventually("the writer commits more transactions", || async {
            let ended = cluster.try_cli(&format!("exec db -- {count}")).await;
            ended.stdout.trim().parse().ok().filter(|n: &u64| *n > restored).ok_or(format!("{ended:?}"))
        })
        .await;
        let snapshot = format!("round-{round}");
        cluster.cli(&format!("volume snapshot create {snapshot} --volume db.home")).await;
        let output = run_from(&cluster, &snapshot, check).await;
        let counter = output.strip_prefix("ok\n").unwrap_or_else(|| panic!("{snapshot}: {output}"));
        restored = counter.parse().unwrap();
        assert!(restored >= committed, "{snapshot} has {restored} of {committed} transactions");
    }
    let writer = sandbox(&cluster, "db").await;
    assert_eq!((writer.phase(), writer.generation), (v1::Phase::Running, 1));
    finish(&cluster).await;
}
