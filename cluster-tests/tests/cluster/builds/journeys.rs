//! Builds through the command line, as users run them.

use std::fs;
use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, Process, Security, eventually};
use nix::sys::signal::Signal;
use test_containerd::{Archive, Containerd, LOGIN, Registry};
use test_networks::alone;
use tokio::time::timeout;

use super::harness::{BASE, DEBIAN, build, context, debian_archive, options, start};
use super::mirror::Mirror;
use crate::cluster_images::support::{digest_of, json_of, script, succeeded};
use crate::conformance::network::ALLOWED;

/// The RUN and COPY steps of a log that did not come from the cache.
fn executed(log: &str) -> Vec<&str> {
    let steps = log.lines().filter_map(|line| Some(line.strip_prefix('[')?.split_once("] ")?.1));
    steps
        .filter(|step| (step.starts_with("RUN") || step.starts_with("COPY")) && !step.ends_with("(cached)"))
        .collect()
}

/// Starts an open cluster, for shell scripts.
pub(super) async fn open_cluster(flags: &[String]) -> Cluster {
    start(ClusterOptions { security: Security::Open, server_flags: flags.to_vec(), ..options(1, 1) }).await
}

/// Runs a command that moves a whole Debian image, and returns its standard output and error.
async fn slowly(cluster: &Cluster, line: &str) -> (String, String) {
    let mut command = tokio::process::Command::from(cluster.admin_command(line));
    let output = timeout(Duration::from_mins(6), command.kill_on_drop(true).output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox, python3 and debootstrap"]
fn an_image_with_apt_and_pip_runs_on_two_agents_and_rebuilds_only_its_last_step() {
    let work = tempfile::tempdir().unwrap();
    let debian = debian_archive(work.path());
    alone(async move || {
        let mirror = Mirror::start(&["hello"]).await;
        let cluster = start(Mirror::options(1, 2)).await;
        slowly(&cluster, &format!("image import {}", debian.display())).await;
        let build = async |version: u32| {
            let Mirror { apt_source, pip_index, .. } = &mirror;
            let dockerfile = format!(
                "FROM {DEBIAN}\n\
                 RUN echo '{apt_source}' >/etc/apt/sources.list && apt-get update && apt-get install -y hello\n\
                 COPY requirements.txt .\n\
                 RUN pip install --break-system-packages -i {pip_index} --trusted-host {ALLOWED} -r requirements.txt\n\
                 CMD hello && python3 -m greeting && cat /version\n\
                 RUN echo {version} >/version\n"
            );
            let dir = context(&cluster, &dockerfile, &[("requirements.txt", "greeting==1.0\n")]);
            let (_, log) = slowly(&cluster, &format!("image build -t app {}", dir.display())).await;
            for agent in ["a0", "a1"] {
                let (output, _) =
                    slowly(&cluster, &format!("run --image app --agent-label name={agent}")).await;
                assert_eq!(output, format!("hello from apt\ngreeting from pip\n{version}\n"));
            }
            log
        };
        let first = Box::pin(build(1)).await;
        assert!(executed(&first).len() == 4 && first.contains("Successfully installed"), "{first}");
        let second = Box::pin(build(2)).await;
        assert_eq!(executed(&second), ["RUN echo 2 >/version"], "{second}");
        assert!(!second.contains("Successfully installed"), "{second}");
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn a_failing_step_leaves_the_image_and_the_template_untouched() {
    const FAILING: &str = "RUN echo 2 >/version\nRUN echo answer $((6 * 7)); exit 7";
    alone(async || {
        let cluster = start(options(1, 1)).await;
        let template = async |line: &str, steps: &str| {
            let dir = context(&cluster, &format!("FROM {BASE}\n{steps}\nCMD sleep 600"), &[]);
            cluster.try_cli(&format!("template {line} --build {}", dir.display())).await
        };
        let state = async || {
            (digest_of(&cluster, "app").await, json_of(&cluster, "template list").await["templates"].clone())
        };
        succeeded(build(&cluster, "-t app", "RUN echo 1 >/version").await);
        succeeded(template("create web --env A=a --secret-env S=s", "RUN echo 1 >/version").await);
        let before = state().await;

        let report = ["line 3", "code 7", "answer 42"];
        build(&cluster, "-t app", FAILING).await.failed_saying(&report);
        template("update web --env A=b --warm-min 1", FAILING).await.failed_saying(&report);
        template("create other", FAILING).await.failed_saying(&report);
        template("create web", "").await.failed_saying(&["already exists", "template update"]);
        assert_eq!(state().await, before);
        let builds = json_of(&cluster, "image builds list").await;
        let id = &builds["builds"][0]["build_id"].as_str().unwrap()[..8];
        assert!(cluster.cli(&format!("image builds logs {id}")).await.contains("answer 42"));

        succeeded(template("update web --env B=b", "RUN echo 3 >/version").await);
        assert_eq!(cluster.cli("run --template web -- echo $A $B $S $(cat /version)").await, "a b s 3\n");
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn parallel_builds_of_one_name_both_finish() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        // The two meet on the network of the test's namespace, so neither can finish alone.
        let listen = "RUN nc -l -p 4000 -e true && echo one >/name";
        let connect = "RUN until nc 127.0.0.1 4000; do sleep 0.1; done; echo two >/name";
        let built = Box::pin(futures::future::join(
            build(&cluster, "-t app -t app:one --network host", listen),
            build(&cluster, "-t app -t app:two --network host", connect),
        ));
        let (one, two) = built.await;
        let mut digests = Vec::new();
        for (name, built) in [("one", one), ("two", two)] {
            succeeded(built);
            assert_eq!(cluster.cli(&format!("run --image app:{name} -- cat /name")).await.trim(), name);
            digests.push(digest_of(&cluster, &format!("app:{name}")).await);
        }
        assert!(digests.contains(&digest_of(&cluster, "app").await));
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn the_log_streams_and_ctrl_c_cancels_the_build() {
    alone(async || {
        let cluster = open_cluster(&[]).await;
        let dir = context(&cluster, &format!("FROM {BASE}\nRUN echo answer $((6 * 7)); sleep 600"), &[]);
        let (line, log) =
            (format!("image build -t app {}", dir.display()), cluster.folder().join("build.log"));
        let mut command = Process::start(cluster.command(&line), &log);
        eventually("the step's output is printed", || async {
            let printed = fs::read_to_string(&log).unwrap();
            if printed.contains("answer 42") { Ok(()) } else { Err(printed) }
        })
        .await;
        command.signal(Signal::SIGINT);
        assert_eq!(command.wait(), Some(130));
        let builds = json_of(&cluster, "image builds list").await;
        assert_eq!(builds["builds"][0]["status"], "BUILD_STATUS_FAILED");
        let kept = cluster
            .try_cli(&format!("image builds logs {}", builds["builds"][0]["build_id"].as_str().unwrap()))
            .await;
        assert!(format!("{}{}", kept.stdout, kept.stderr).contains("answer 42"), "{kept:?}");

        let id = cluster.cli(&format!("{line} --detach")).await;
        cluster.cli(&format!("image builds cancel {id}")).await;
        cluster.try_cli(&format!("image builds logs -f {id}")).await.failed_saying(&["cancel"]);
        cluster.try_cli("image get app").await.failed_saying(&["IMAGE_NOT_FOUND"]);
    });
}

#[test]
#[ignore = "needs root, crun, busybox, containerd and docker-registry"]
fn a_build_gets_its_secrets_and_only_the_logins_that_it_needs() {
    alone(async || {
        let (registry, key) = (Registry::authenticated(), tempfile::NamedTempFile::new().unwrap());
        let private = registry.push(&Containerd::new(), &Archive::busybox(), "private:1");
        fs::write(&key, sandkeeper_pki::generate_secrets_key().unwrap()).unwrap();
        let cluster = open_cluster(&[format!("--secrets-key-file={}", key.path().display())]).await;
        let login = serde_json::json!({"username": LOGIN.0, "password": LOGIN.1});
        let config = serde_json::json!({"auths": {registry.address(): login, "localhost:1": login, "localhost:2": login}});
        fs::write(cluster.folder().join("config.json"), config.to_string()).unwrap();
        let dockerfile = format!(
            "ARG PRIVATE\nFROM $PRIVATE\nCOPY --from={BASE} /etc/group /group\n\
             RUN --mount=type=secret,id=a --mount=type=secret,id=b cat /run/secrets/a /run/secrets/b | rev >/seen"
        );
        let line = format!(
            "export DOCKER_CONFIG=$PWD A=123; echo 456 >b
             sk image build -t app --build-arg PRIVATE={private} --secret id=a,env=A --secret id=b,src=b {}",
            context(&cluster, &dockerfile, &[]).display()
        );
        script(&cluster, &format!("{line} --no-registry-login")).await.failed_saying(&["login"]);
        let log = succeeded(script(&cluster, &line).await);
        let logins: Vec<_> = log.lines().filter(|line| line.contains("Docker login")).collect();
        assert_eq!(logins, [format!("Using your Docker login for {}.", registry.address())]);
        assert_eq!(cluster.cli("run --image app -- test ! -e /run/secrets/a && cat /seen").await, "654321\n");
    });
}
