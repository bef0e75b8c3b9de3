//! After an agent is killed at any point, the next one finds all of its leftovers.

use std::process::{Command, Stdio};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use test_wait::eventually;

use super::*;

/// Where the victim keeps its data.
const DATA_DIR_VARIABLE: &str = "SANDKEEPER_NETWORK_VICTIM_FOLDER";
/// How often it is killed, unless this variable says otherwise.
const KILLS: &str = "SANDKEEPER_NETWORK_KILLS";

#[test]
#[ignore = "needs root"]
fn an_agent_that_is_killed_at_any_point_leaks_nothing() {
    alone(async || {
        let kills = std::env::var(KILLS).map_or(15, |kills| kills.parse().unwrap());
        let dir = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(6);
        let mut found = 0;
        for _ in 0..kills {
            let mut victim = Command::new(std::env::current_exe().unwrap())
                .args(["tests::leaks::child_victim", "--exact", "--ignored", "--nocapture"])
                .env(DATA_DIR_VARIABLE, dir.path())
                .stdout(Stdio::null())
                .spawn()
                .unwrap();
            eventually("it has begun", async || {
                !sandbox_ids(&dir.path().join("network")).unwrap_or_default().is_empty()
            })
            .await;
            let life = Duration::from_micros(random.random_range(0..250_000));
            tokio::time::sleep(life).await;
            victim.kill().unwrap();
            victim.wait().unwrap();
            let next = Agent::start(dir.path()).await;
            found += next.networks.found().await.unwrap().len();
            next.networks.recover(&BTreeSet::new()).await.unwrap();
            next.nothing_is_left().await;
            // And its ports are free.
            next.sandbox("red", &[20_000]).await;
            next.networks.detach("red").await.unwrap();
        }
        assert!(found > 0, "it was never killed with anything there");
    });
}

/// Connects and disconnects sandboxes until it is killed.
#[test]
#[ignore = "a child process of an_agent_that_is_killed_at_any_point_leaks_nothing"]
fn child_victim() {
    let dir = std::env::var_os(DATA_DIR_VARIABLE).expect("the parent test sets this variable");
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let agent = Agent::start(dir.as_ref()).await;
        let live = async |id: &str, port: u16| {
            loop {
                agent.attach(&wanted(id, &[port])).await.unwrap();
                agent.networks.detach(id).await.unwrap();
            }
        };
        tokio::join!(live("red", 20_000), live("blue", 20_001), live("green", 20_002));
    });
}
