//! Starts, limits and exits.

use std::io::{Read as _, Write as _};

use sandkeeper_agent_base::boottime::BootTime;
use test_wait::eventually;

use super::*;

with_every_engine! {
    "needs root, containerd and crun":
    a_container_runs_logs_exits_and_leaves_nothing,
    image_defaults_apply_unless_overridden,
    a_container_is_confined,
    a_published_port_is_forwarded_while_the_container_runs,
    limits_are_enforced_and_out_of_memory_is_reported,
    a_start_that_fails_leaves_nothing_and_says_why,
    only_a_container_that_handles_the_stop_signal_gets_a_grace_period,
    a_full_log_is_rotated,
    the_guard_enforces_expiry_without_an_agent,
}

async fn a_container_runs_logs_exits_and_leaves_nothing<E: Engine>() {
    let engine = E::busybox();
    let mut agent = agent(&engine).await;
    let script = "echo $GREETING $SANDKEEPER_SANDBOX_NAMESPACE/$SANDKEEPER_SANDBOX_NAME; hostname; grep web /etc/hosts >&2; exit 3";
    let order = with(order("a", script), |spec| {
        spec.envs = BTreeMap::from([("GREETING".to_owned(), "hello".to_owned())]);
    });
    let (exit, log) = agent.run(order).await;
    assert_eq!((exit.exit_code, exit.reason.as_str()), (Some(3), "exited with code 3"));
    // Standard error is carried separately, and may arrive first.
    let mut lines: Vec<&str> = log.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["127.0.1.1\tweb", "hello prod/web", "web"]);
    agent.nothing_is_left(&engine);
}

async fn image_defaults_apply_unless_overridden<E: Engine>() {
    let engine = E::new();
    let image = "sandkeeper.test/app:1";
    let config = json!({
        "User": "app", "WorkingDir": "/srv/app", "Env": ["PATH=/bin", "COLOUR=red"],
        "Entrypoint": ["sh", "-c", "echo $(id -u):$(id -g) $(id -Gn) $PWD $COLOUR $0"], "Cmd": ["image"],
    });
    let archive = engine.folder().join("app.tar");
    engine.import(&Archive::busybox().named(image).with_config(config).write(&archive));
    let mut agent = agent(&engine).await;
    let of_image = |id: &str| {
        with(order(id, ""), |spec| {
            spec.image = image.to_owned();
            spec.command.clear();
        })
    };
    let (_, log) = agent.run(of_image("a")).await;
    assert_eq!(log, "1000:1000 app staff /srv/app red image\n");
    let other = with(of_image("b"), |spec| {
        spec.args = vec!["caller".to_owned()];
        spec.working_dir = "/tmp".to_owned();
        spec.envs.insert("COLOUR".to_owned(), "blue".to_owned());
    });
    assert_eq!(agent.run(other).await.1, "1000:1000 app staff /tmp blue caller\n");
}

async fn a_container_is_confined<E: Engine>() {
    let engine = E::busybox();
    let mut agent = agent(&engine).await;
    let script = "grep -E 'NoNewPrivs|Seccomp:|CapEff' /proc/self/status; \
                  mount -t tmpfs none /tmp 2>/dev/null && echo mounts; \
                  unshare -n true 2>/dev/null && echo unshares; \
                  mknod /tmp/disk b 8 0 2>/dev/null && echo makes devices; \
                  echo 1 2>/dev/null >/proc/sys/kernel/panic && echo sets the kernel up; \
                  cat /proc/kcore 2>/dev/null | head -c 1 | wc -c; \
                  ps | wc -l; ls /sys/class/net";
    let (_, log) = agent.run(order("a", script)).await;
    let expected = "CapEff:\t00000000a00405fb\nNoNewPrivs:\t1\nSeccomp:\t2\n0\n";
    assert!(log.starts_with(expected), "{log}");
    let rest: Vec<&str> = log[expected.len()..].lines().collect();
    assert!(rest[0].trim().parse::<u32>().unwrap() < 6, "it sees only its own processes: {log}");
    assert_eq!(rest[1..], ["lo"], "without a network there is no way out");
    let read_only =
        with(order("b", "touch /x 2>/dev/null && echo writes; touch /dev/shm/x && echo shares"), |spec| {
            spec.read_only_root = true;
        });
    assert_eq!(agent.run(read_only).await.1, "shares\n");
}

async fn a_published_port_is_forwarded_while_the_container_runs<E: Engine>() {
    let engine = E::busybox();
    let agent = agent(&engine).await;
    let (ports, id) = (test_ports::Ports::take(1), "site");
    let address = ports.socket(0);
    let script = "mkdir -p /www; echo hello >/www/index.html; exec httpd -f -p 8080 -h /www";
    let site = with(order(id, script), |spec| {
        (spec.network, spec.ports) = (NetworkMode::Bridge, vec![8080]);
        spec.host_ports = BTreeMap::from([(8080, address.port())]);
    });
    agent.runtime.create(site).await.unwrap();
    let get = || {
        let mut connection = std::net::TcpStream::connect(address).ok()?;
        connection.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut response = String::new();
        connection.read_to_string(&mut response).ok()?;
        Some(response)
    };
    eventually("it answers", async || {
        get().is_some_and(|response| response.contains("200 OK") && response.ends_with("hello\n"))
    })
    .await;
    agent.runtime.remove(id, Duration::ZERO).await.unwrap();
    assert_eq!(get(), None);
    agent.nothing_is_left(&engine);
    assert!(agent.guards().networks.found().await.unwrap().is_empty());
    agent.runtime.release().await;
}

async fn limits_are_enforced_and_out_of_memory_is_reported<E: Engine>() {
    let engine = E::busybox();
    let mut agent = agent(&engine).await;
    let hog = with(order("hog", "tail /dev/zero"), |spec| spec.memory_bytes = 32 << 20);
    let (exit, _) = agent.run(hog).await;
    assert!(exit.reason.starts_with("out of memory") && exit.out_of_memory, "{exit:?}");
    // The control groups show the limits, if the container can see them.
    let script = "cat /sys/fs/cgroup/pids/pids.max /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null || \
                  cat /sys/fs/cgroup/pids.max /sys/fs/cgroup/cpu.max";
    let (_, log) = agent.run(with(order("cpu", script), |spec| spec.cpu_millis = 500)).await;
    let limits: Vec<&str> = log.split_whitespace().collect();
    assert_eq!(limits[..2], ["4096", "50000"], "{log}");
}

async fn a_start_that_fails_leaves_nothing_and_says_why<E: Engine>() {
    let engine = E::busybox();
    let agent = agent(&engine).await;
    let reason = async |order: Order| match agent.runtime.create(order).await {
        Err(CreateError::Start(reason)) => reason,
        other => panic!("{other:?}"),
    };
    let no_program = with(order("a", ""), |spec| spec.command = vec!["serve".to_owned()]);
    let said = reason(no_program).await;
    assert!(
        said.contains("program not found in image sandkeeper.test/busybox:latest: serve: No such file"),
        "{said}"
    );
    let not_a_program = with(order("a", ""), |spec| spec.command = vec!["/etc".to_owned()]);
    let said = reason(not_a_program).await;
    assert!(said.starts_with("cannot start the container: /etc: Permission denied"), "{said}");
    agent.nothing_is_left(&engine);
    let no_class = with(order("b", ""), |spec| {
        spec.labels.insert(RUNTIME_CLASS.to_owned(), "gvisor".to_owned());
    });
    let refusal = agent.runtime.admit(&no_class.spec).unwrap_err().reason;
    assert!(refusal.contains("no runtime class \"gvisor\""), "{refusal}");
}

async fn only_a_container_that_handles_the_stop_signal_gets_a_grace_period<E: Engine>() {
    let engine = E::busybox();
    let mut agent = agent(&engine).await;
    let grace = Duration::from_secs(30);
    let deaf = with(order("deaf", "echo up; sleep 600 & wait"), |spec| spec.no_init = true);
    agent.runtime.create(deaf).await.unwrap();
    // Until then the process is still runc, which handles the signal.
    eventually("it runs", async || agent.log("deaf") == "up\n").await;
    let begun = Instant::now();
    agent.runtime.remove("deaf", grace).await.unwrap();
    assert!(begun.elapsed() < grace, "it took {:?}", begun.elapsed());
    assert_eq!(agent.exit("deaf").await.exit_code, Some(137));
    let script = "trap 'echo bye; exit 7' TERM; echo ready; while true; do sleep 0.01; done";
    agent.runtime.create(order("polite", script)).await.unwrap();
    eventually("it listens", async || agent.log("polite") == "ready\n").await;
    agent.runtime.end("polite", grace).await.unwrap();
    assert_eq!(agent.exit("polite").await.exit_code, Some(7));
    assert_eq!(agent.log("polite"), "ready\nbye\n", "its last words are kept");
    agent.runtime.remove("polite", grace).await.unwrap();
    agent.nothing_is_left(&engine);
}

async fn a_full_log_is_rotated<E: Engine>() {
    let engine = E::busybox();
    let mut agent = agent(&engine).await;
    agent.runtime.create(order("a", "seq 1 60000")).await.unwrap();
    assert_eq!(agent.exit("a").await.exit_code, Some(0));
    let log = agent.runtime.log("a").unwrap();
    let (new, old) = (fs::read(&log).unwrap(), fs::read(sandkeeper_agent_base::logs::older(&log)).unwrap());
    assert!(
        new.ends_with(b"\n59999\n60000\n") && old.len() >= 100_000 && old.len() < 200_000,
        "{}",
        old.len()
    );
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();
    agent.nothing_is_left(&engine);
}

async fn the_guard_enforces_expiry_without_an_agent<E: Engine>() {
    let engine = E::busybox();
    let first = agent(&engine).await;
    let deadline = BootTime::now().after(Duration::from_secs(3));
    first.runtime.create(Order { expires_at: Some(deadline), ..order("a", "sleep 600") }).await.unwrap();
    let records = first.guards().dir("a");
    first.kill().await;
    eventually("it is ended", async || records.read_exit().unwrap().is_some()).await;
    assert!(BootTime::now() >= deadline, "not before its time");
    let recovered = agent(&engine).await.runtime.recover().await.unwrap();
    assert!(recovered[0].expired, "{recovered:?}");
}
