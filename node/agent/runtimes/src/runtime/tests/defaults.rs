//! What a container gets: Docker's defaults, a true exit reason, and a user namespace.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use sandkeeper_agent_base::spec::{HOME, VolumeSpec};
use sandkeeper_agent_base::userns::FIRST_HOST_ID;
use test_wait::eventually;

use super::*;
use crate::runtime::supervisor::testing::run_in;
use crate::runtime::volumes::testing::{Leader, shut_down};

with_every_engine! {
    "needs root, a loop device, containerd and crun":
    a_container_has_dockers_defaults,
    only_a_fatal_kill_is_reported_as_out_of_memory,
    root_in_a_user_namespace_is_not_host_root_and_keeps_its_files,
}

async fn a_container_has_dockers_defaults<E: Engine>() {
    let engine = E::new();
    let config = json!({
        "Env": ["PATH=/bin"], "WorkingDir": "/new/dir", "StopSignal": "SIGRTMIN+3",
        "Volumes": { "/tmp": {}, "/var/data": {} },
    });
    let image = Archive::busybox().with_config(config).with_file("tmp/seed", b"seed\n");
    engine.import(&image.write(&engine.folder().join("image.tar")));
    let mut agent = agent(&engine).await;
    let script = "exec 2>&1; pwd; cat /etc/hostname /etc/resolv.conf; readlink /etc/mtab; ls -d /var/data
        echo '127.0.0.1 db' >>/etc/hosts; sed -i s/db/edited/ /etc/hosts; tail -1 /etc/hosts
        grep Groups /proc/self/status | xargs; ulimit -Sn; ulimit -Sn 8192; df -k /dev/shm | awk 'NR==2 {print $2}'
        cd /proc/sys/net/ipv4; cat ping_group_range ip_unprivileged_port_start; wc -c </proc/interrupts
        grep -E 'CapEff|NoNewPrivs' /proc/self/status
        trap 'echo stop; exit 0' 37; echo ready; while :; do sleep 0.01; done";
    agent.runtime.create(with(order("a", script), |spec| spec.memory_bytes = 256 << 20)).await.unwrap();
    eventually("it handles the signal", async || agent.log("a").ends_with("ready\n")).await;
    agent.runtime.end("a", TIMEOUT).await.unwrap();
    agent.exit("a").await;
    assert_eq!(
        agent.log("a"),
        "/new/dir\nweb\n/proc/mounts\n/var/data\n127.0.0.1 edited\nGroups: 0\n4096\n131072\n0\t2147483647\n0\n0\n\
         CapEff:\t00000000a00405fb\nNoNewPrivs:\t1\nready\nstop\n"
    );
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();

    let script =
        "exec 2>&1; pwd; cat /tmp/seed; touch /tmp/a /var/data/b /etc/hosts; grep -c edited /etc/hosts
        grep NoNewPrivs /proc/self/status";
    let read_only = with(order("b", script), |spec| (spec.read_only_root, spec.allow_setuid) = (true, true));
    assert_eq!(
        agent.run(read_only).await.1,
        "/new/dir\nseed\ntouch: /etc/hosts: Read-only file system\n0\nNoNewPrivs:\t0\n"
    );
    agent.nothing_is_left(&engine);
}

async fn only_a_fatal_kill_is_reported_as_out_of_memory<E: Engine>() {
    let engine = E::busybox();
    let mut agent = agent(&engine).await;
    let limited = |id, script| with(order(id, script), |spec| spec.memory_bytes = 32 << 20);
    // The shell passes its child's exit code on.
    let (exit, _) = agent.run(limited("wrapper", "tail /dev/zero; exit $?")).await;
    assert!(exit.out_of_memory, "{exit:?}");
    // The pause is longer than the guard waits for a busy container to settle.
    let (exit, log) = agent.run(limited("survivor", "tail /dev/zero; echo $?; sleep 1.5; exit 137")).await;
    assert!(log.contains("137") && exit.exit_code == Some(137) && !exit.out_of_memory, "{exit:?}: {log}");
}

async fn root_in_a_user_namespace_is_not_host_root_and_keeps_its_files<E: Engine>() {
    let mut engine = E::busybox();
    fs::set_permissions(engine.folder(), fs::Permissions::from_mode(0o711)).unwrap();
    let data_dir = engine.folder().join("agent");
    engine.share(&data_dir);
    let mut leader = Leader::new(&data_dir);
    let mut volumes: Vec<VolumeSpec> = Vec::new();
    let mut expected = String::new();
    // Each agent gets the home and the disk that the previous one wrote.
    for (id, userns) in [("a", false), ("b", true), ("c", false)] {
        let config = ContainerdConfig { userns, ..ContainerdConfig::default() };
        let mut agent = agent_with(&engine, config).await;
        agent.runtime.recover().await.unwrap();
        agent.runtime.volumes().recovered();
        volumes = if volumes.is_empty() {
            ["", HOME].map(|path| leader.attach(&agent.runtime, path)).to_vec()
        } else {
            volumes.iter().map(|volume| leader.attach_again(&agent.runtime, volume)).collect()
        };
        let order = with(order(id, "echo up >/dev/stdout; exec sleep 600"), |spec| {
            (spec.network, spec.volumes) = (NetworkMode::Bridge, volumes.clone());
            // Commands then start through runc, which must be able to join every namespace.
            spec.no_init = true;
        });
        agent.runtime.create(order).await.unwrap();
        eventually("it has reopened its output", async || agent.log(id) == "up\n").await;
        let pid = first_process(&agent.guards().dir(id));
        let written = format!("/proc/{pid}/root/{id}");
        let script = format!(
            "exec 2>&1; touch /{id}; for f in /f {HOME}/f; do echo {id} >>$f; done
             cat /f {HOME}/f | xargs; stat -c %u:%g / /bin/busybox /etc/hosts /f {HOME} {HOME}/f | sort -u
             cut -f1 /proc/sys/net/ipv4/ping_group_range; ls /sys/class/net | xargs"
        );
        expected = format!("{expected}{id} ");
        assert_eq!(
            run_in(&agent.runtime, id, &script).await,
            format!("{expected}{}\n0:0\n0\neth0 lo\n", expected.trim_end())
        );
        assert_eq!(fs::metadata(written).unwrap().uid(), if userns { FIRST_HOST_ID } else { 0 });
        agent.runtime.remove(id, Duration::ZERO).await.unwrap();
        agent.exit(id).await;
        assert!(agent.guards().networks.found().await.unwrap().is_empty());
        shut_down(&agent.runtime).await;
    }
}
