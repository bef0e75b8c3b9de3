//! Files that Windows stores differently than Linux, or not at all.

use std::fs;

use super::laptop::{Laptop, cluster};
use crate::builds::harness::BASE;

#[tokio::test]
#[ignore = "needs root, crun, Wine and a toolchain for Windows"]
async fn files_follow_the_rules_of_docker_or_fail_by_name() {
    let (cluster, token) = cluster().await;
    let laptop = Laptop::windows(&cluster, &token).await;
    modes(&laptop).await;
    refused_names(&laptop).await;
    laptop.run("dev --demo").await.failed_saying(&["runs only on Linux", "WSL"]);
    laptop.run("cluster restore backup.sk --data-dir d").await.failed_saying(&["runs only on Linux"]);
    cluster.terminate_all().await;
}

async fn modes(laptop: &Laptop) {
    laptop.write("app/Dockerfile", format!("FROM {BASE}\nCOPY . /app"));
    laptop.write("app/.dockerignore", r"private\key");
    laptop.write("app/private/key", "");
    laptop.succeed("image build -t app app").await;
    let modes = "stat -c '%a %n' private/* Dockerfile private 2>/dev/null; true";
    let built = laptop.succeed(&format!("run --image app -- cd /app; {modes}")).await;
    assert_eq!(built, "755 Dockerfile\n755 private\n");

    // A drive letter is no sandbox.
    laptop.succeed(&format!("cp Z:{}/app web:/tmp", laptop.work.display())).await;
    let copied = laptop.succeed(&format!("exec web -- cd /tmp/app; {modes}")).await;
    assert_eq!(copied, "755 private/key\n755 Dockerfile\n755 private\n");
}

async fn refused_names(laptop: &Laptop) {
    laptop.write("target/kept", "kept");
    let entries = |name: &str| fs::read_dir(laptop.work.join(name)).unwrap().count();
    let beside = entries("");
    for (script, name, why) in [
        (r"touch '..\..\outside'", r"..\..\outside", "Windows cannot store"),
        ("touch C:outside", "C:outside", "Windows cannot store"),
        ("touch kept:stream", "kept:stream", "Windows cannot store"),
        ("touch aux.c", "aux.c", "the name of a device"),
        ("mkdir d; touch d/a z:z; chmod 444 A d/a", "z:z", "Windows cannot store"),
        ("touch kept.", "kept.", "ends with a dot"),
        ("touch Readme readme", "readme", "differs from it only in case"),
        ("mkdir d; touch d/Ü d/ü", "d/ü", "differs from it only in case"),
        // Wine stands for an account that may not create links.
        ("mkdir d; ln -s ../.. d/link", "d/link", "symbolic link"),
    ] {
        laptop
            .succeed(&format!("exec web -- rm -rf /tmp/d; mkdir /tmp/d; cd /tmp/d; echo new >A; {script}"))
            .await;
        laptop.run("cp web:/tmp/d/. target").await.failed_saying(&[name, why]);
        assert_eq!((entries("target"), entries("")), (1, beside), "{script}");
        assert_eq!(laptop.read("target/kept"), b"kept");
    }

    // Only the name that is written counts.
    laptop.succeed("exec web -- echo noon >/tmp/12:00.log").await;
    laptop.succeed("cp web:/tmp/12:00.log noon.log").await;
    assert_eq!(laptop.read("noon.log"), b"noon\n");
}
