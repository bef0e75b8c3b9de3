//! Containers with real volumes.

use sandkeeper_agent_base::spec::{HOME, VolumeSpec};
use test_wait::eventually;

use super::*;
use crate::runtime::supervisor::testing::{read_files, run, run_in};
use crate::runtime::volumes::testing::{Leader, shut_down};

/// An engine that sees the mounts in the agent's data directory.
fn sharing<E: Engine>() -> (E, PathBuf) {
    let mut engine = E::busybox();
    let data_dir = engine.folder().join("agent");
    engine.share(&data_dir);
    (engine, data_dir)
}

async fn started<E: Engine>(engine: &E) -> (Agent<E>, Vec<Recovered>) {
    let agent = agent(engine).await;
    let recovered = agent.runtime.recover().await.unwrap();
    agent.runtime.volumes().recovered();
    (agent, recovered)
}

fn with_volumes(id: &str, script: &str, volumes: &[VolumeSpec]) -> Order {
    with(order(id, &format!("exec 2>&1; {script}")), |spec| spec.volumes = volumes.to_vec())
}

with_every_engine! {
    "needs root, a loop device, containerd, crun and docker-registry":
    the_images_user_can_write_to_a_home_and_a_new_volume,
    a_disk_keeps_its_files_and_its_image_when_the_tag_moves,
    a_disk_pulls_its_image_by_digest_or_names_the_one_that_is_missing,
    a_restart_keeps_the_disks_of_running_containers_and_releases_the_others,
}

async fn the_images_user_can_write_to_a_home_and_a_new_volume<E: Engine>() {
    let (engine, data_dir) = sharing::<E>();
    let mut leader = Leader::new(&data_dir);
    let image = "sandkeeper.test/app:1";
    let config = json!({ "User": "app", "Env": ["PATH=/bin", "HOME=/of-image"] });
    let archive = engine.folder().join("app.tar");
    engine.import(&Archive::busybox().named(image).with_config(config).write(&archive));
    let as_app = |order| with(order, |spec| (spec.image, spec.read_only_root) = (image.to_owned(), true));
    let (mut agent, _) = started(&engine).await;

    // Root writes first, so the home is neither empty nor the user's.
    let home = leader.attach(&agent.runtime, HOME);
    assert_eq!(agent.run(with_volumes("root", "echo root > old", std::slice::from_ref(&home))).await.1, "");
    let volumes = [leader.attach(&agent.runtime, "/data"), leader.attach_again(&agent.runtime, &home)];
    agent.runtime.create(as_app(with_volumes("a", "exec sleep 600", &volumes))).await.unwrap();
    let script =
        "echo $(id -u) $HOME $PWD; cat old; echo home > f; echo data > /data/f; env | grep -c CARGO; true";
    assert_eq!(run_in(&agent.runtime, "a", script).await, "1000 /home/agent /home/agent\nroot\n0\n");
    let copy = run(&agent.runtime, "a", read_files("/data/f")).await;
    assert!(copy.text().contains("data\n"));
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();
    agent.exit("a").await;
    leader.detach(&agent.runtime, &volumes, 0).await;

    let mut volumes = volumes.map(|volume| leader.attach_again(&agent.runtime, &volume));
    volumes[0].read_only = true;
    let script = "echo $HOME; cat f /data/f; touch /data/g; dd if=/dev/zero of=big bs=1M count=64";
    let order = with(as_app(with_volumes("b", script, &volumes)), |spec| {
        spec.envs.insert("HOME".to_owned(), "/own".to_owned());
    });
    let (_, log) = agent.run(order).await;
    assert!(log.starts_with("/own\nhome\ndata\n"), "{log}");
    assert!(log.contains("Read-only file system") && log.contains("No space left on device"), "{log}");
    agent.nothing_is_left(&engine);
    shut_down(&agent.runtime).await;
}

async fn a_disk_keeps_its_files_and_its_image_when_the_tag_moves<E: Engine>() {
    let (engine, data_dir) = sharing::<E>();
    let mut leader = Leader::new(&data_dir);
    let (mut agent, _) = started(&engine).await;
    let disk = leader.attach(&agent.runtime, "");
    let outside = engine.folder().join("outside");
    let script = format!(
        "echo kept > /etc/mine; rm /bin/vi; mkdir -p {0}; ln -s {0} /data; dd if=/dev/zero of=/big bs=1M count=64",
        outside.display()
    );
    agent.runtime.create(with_volumes("a", &script, std::slice::from_ref(&disk))).await.unwrap();
    agent.exit("a").await;
    // The record of an exited container keeps no overlay mounted.
    leader.detach(&agent.runtime, std::slice::from_ref(&disk), 0).await;
    assert!(agent.log("a").contains("No space left on device"), "{}", agent.log("a"));
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();

    let archive = engine.folder().join("newer.tar");
    engine.import(&Archive::busybox().with_file("etc/newer", b"").write(&archive));
    assert_eq!(agent.run(order("new", "ls /etc/newer")).await.1, "/etc/newer\n");
    // The disk is full, and its /data is a link to a path that must stay inside the container.
    let volumes = [leader.attach_again(&agent.runtime, &disk), leader.attach(&agent.runtime, "/data")];
    let script = "rm /big; cat /etc/mine; test -e /etc/newer || test -e /bin/vi || echo same; grep -c web /etc/hosts; \
                  echo x > /data/f; stat -c %a /";
    assert_eq!(agent.run(with_volumes("b", script, &volumes)).await.1, "kept\nsame\n1\n755\n");
    assert!(!outside.exists());

    let disk = leader.attach_again(&agent.runtime, &disk);
    let read_only = with(with_volumes("c", "cat /etc/mine; touch /x", std::slice::from_ref(&disk)), |spec| {
        spec.read_only_root = true
    });
    assert_eq!(agent.run(read_only).await.1, "kept\ntouch: /x: Read-only file system\n");
    agent.nothing_is_left(&engine);
    shut_down(&agent.runtime).await;
}

async fn a_disk_pulls_its_image_by_digest_or_names_the_one_that_is_missing<E: Engine>() {
    let (engine, data_dir) = sharing::<E>();
    let mut leader = Leader::new(&data_dir);
    let registry = test_containerd::Registry::anonymous();
    let push = |version: &[u8]| {
        registry.push(&Containerd::new(), &Archive::busybox().with_file("etc/version", version), "app:1")
    };
    let image = push(b"one");
    let (mut agent, _) = started(&engine).await;
    let of_image =
        |disk| with(with_volumes("a", "cat /etc/version", &[disk]), |spec| spec.image.clone_from(&image));
    let disk = leader.attach(&agent.runtime, "");
    assert_eq!(agent.run(of_image(disk.clone())).await.1, "one");

    let images = agent.runtime.images().unwrap();
    let forget_images = async || {
        for image in images.all().await.unwrap() {
            images.remove(&image.name).await.unwrap();
        }
    };
    push(b"two");
    forget_images().await;
    let disk = leader.attach_again(&agent.runtime, &disk);
    assert_eq!(agent.run(of_image(disk.clone())).await.1, "one");

    // This registry has no such manifest.
    forget_images().await;
    let lost = format!("{}/app@sha256:{}", registry.address(), "ab".repeat(32));
    let disk = leader.attach_again(&agent.runtime, &disk);
    let manager = agent.runtime.volumes().manager().unwrap();
    let dir = manager.mount(&disk.volume_id, disk.attachment).await.unwrap().path;
    fs::write(dir.join("image.json"), json!({ "version": 1, "image": lost }).to_string()).unwrap();
    let created = agent.runtime.create(of_image(disk.clone())).await;
    let Err(CreateError::Here(reason)) = created else { panic!("{created:?}") };
    assert!(reason.starts_with(&format!("the disk needs image {lost}")), "{reason}");
    leader.detach(&agent.runtime, &[disk], 0).await;
    shut_down(&agent.runtime).await;
}

async fn a_restart_keeps_the_disks_of_running_containers_and_releases_the_others<E: Engine>() {
    let (engine, data_dir) = sharing::<E>();
    let mut leader = Leader::new(&data_dir);
    let (first, _) = started(&engine).await;
    let disks = ["", ""].map(|path| leader.attach(&first.runtime, path));
    first.runtime.create(with_volumes("running", "exec sleep 600", &disks[..1])).await.unwrap();
    first.runtime.create(with_volumes("ending", "exec sleep 600", &disks[1..])).await.unwrap();
    run_in(&first.runtime, "running", "echo before > /f").await;
    let record = first.guards().dir("ending");
    shut_down(&first.runtime).await;
    drop(first);
    test_containerd::kill_and_thaw(first_process(&record));
    eventually("it has ended", async || record.read_exit().unwrap().is_some()).await;

    let (mut second, recovered) = started(&engine).await;
    let ended = recovered.iter().find(|found| found.order.spec.sandbox_id == "ending").unwrap();
    assert!(matches!(ended.phase, Phase::Exited { exit_code: Some(137), .. }), "{ended:?}");
    leader.detach(&second.runtime, &disks, 1).await;
    assert_eq!(run_in(&second.runtime, "running", "echo after >> /f; cat /f").await, "before\nafter\n");
    second.runtime.remove("running", Duration::ZERO).await.unwrap();
    second.exit("running").await;
    second.runtime.remove("ending", Duration::ZERO).await.unwrap();
    leader.detach(&second.runtime, &[], 0).await;
    second.nothing_is_left(&engine);
    shut_down(&second.runtime).await;
}
