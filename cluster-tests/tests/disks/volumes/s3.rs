//! A real S3 server as the volume store.

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, VolumeStore};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_client::v1;
use test_minio::Minio;

use super::life_cycle::follow_first_steps;
use super::steps::{
    FILE, HOME, agent_of, create, exec, finish, options, read, wait_restarted, wait_volume, write,
};
use super::store_faults::survive_outage;

async fn start(minio: &Minio) -> Cluster {
    let volumes = VolumeOptions { store: VolumeStore::Url(minio.url()), ..VolumeOptions::default() };
    Cluster::start_with(ClusterOptions {
        volumes: Some(volumes),
        environment: minio.environment(),
        ..options()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and minio"]
async fn a_home_moves_through_s3_and_survives_an_outage_and_credentials_stay_private() {
    let mut minio = Minio::start();
    let cluster = start(&minio).await;
    create(&cluster, "dev", HOME).await;
    Box::pin(follow_first_steps(&cluster, &[FILE])).await;

    // This includes the sandbox's process 1, which the agent started.
    let environments = exec(&cluster, "dev", "env; cat /proc/1/environ /proc/[0-9]*/environ; true").await;
    assert!(environments.contains("SANDKEEPER_SANDBOX_ID="), "{environments}");
    let logs = [cluster.log_of(0), cluster.agent_log(0), cluster.agent_log(1)].concat();
    for (name, value) in minio.environment() {
        assert!(!environments.contains(&name), "the sandbox sees {name}");
        assert!(!name.contains("SECRET") || !logs.contains(&value), "a log contains {name}");
    }

    minio.stop();
    survive_outage(&cluster, || minio.restart()).await;
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices and minio"]
async fn agents_that_are_killed_during_an_upload_and_a_download_lose_nothing() {
    let minio = Minio::start();
    let signal = |signal| kill(Pid::from_raw(minio.pid().cast_signed()), signal).unwrap();
    let mut cluster = start(&minio).await;
    let created = create(&cluster, "dev", HOME).await;
    let (first, second) = (agent_of(&cluster, &created), 1 - agent_of(&cluster, &created));
    let digest = write(&cluster, "dev", FILE).await;
    cluster.cli(&format!("agents cordon {}", created.agent_id)).await;

    // A paused server keeps each transfer open until the agent is dead.
    for (command, agent, direction) in [
        ("stop dev", first, v1::TransferDirection::Upload),
        ("start dev", second, v1::TransferDirection::Download),
    ] {
        wait_volume(&cluster, "dev.home", "is at rest", |home| home.pinned == (agent == first)).await;
        signal(Signal::SIGSTOP);
        cluster.cli(command).await;
        let transferring = |home: &v1::Volume| {
            home.transfer.as_ref().is_some_and(|transfer| transfer.direction() == direction)
        };
        wait_volume(&cluster, "dev.home", "is being transferred", transferring).await;
        cluster.kill_agent(agent);
        signal(Signal::SIGCONT);
        cluster.start_agent(agent);
    }
    assert_eq!(agent_of(&cluster, &wait_restarted(&cluster, &created).await), second);
    assert_eq!(read(&cluster, "dev", FILE).await, digest);
    finish(&cluster).await;
}
