//! The home of a warm instance.

use cluster_tests::{Cluster, eventually};

use super::steps::{FILE, HOME, exec, finish, options, sandbox, start, volume, volumes};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_warm_instance_has_its_home_attached_and_a_claim_renames_it() {
    let cluster = Cluster::start_with(options()).await;
    let script = format!("test -e {FILE} || echo warm > {FILE}; exec sleep 600");
    let probe = format!("--ready-command=cat<{FILE} --ready-period 100ms");
    cluster.cli(&format!("template create base --warm-min 1 {HOME} {probe} -- {script}")).await;
    eventually("an instance is warm", || async {
        let listed = cluster.cli("template list").await;
        if listed.contains("1/1") { Ok(()) } else { Err(listed) }
    })
    .await;
    let before = volumes(&cluster).await.remove(0);
    assert_eq!((before.attached_generation, before.pinned), (1, true));

    cluster.cli("create dev --template base").await;
    cluster.cli("template delete base").await;
    assert!(sandbox(&cluster, "dev").await.claimed);
    let home = volume(&cluster, "dev.home").await;
    assert_eq!((&home.volume_id, home.holder.as_str()), (&before.volume_id, "dev"));
    exec(&cluster, "dev", &format!("echo claimed >> {FILE}")).await;
    cluster.cli("stop dev --wait").await;
    start(&cluster, "dev").await;
    assert_eq!(exec(&cluster, "dev", &format!("cat {FILE}")).await, "warm\nclaimed");
    finish(&cluster).await;
}
