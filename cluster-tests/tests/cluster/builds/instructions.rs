//! Heredocs, mounts, remote sources, the step cache, and bad input.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, eventually};
use sandkeeper_client::blob_digest;
use sandkeeper_proto::v1;
use serde_json::{Value, json};
use test_containerd::Archive;
use test_networks::alone;

use super::comparison::world_with_repositories;
use super::harness::{BASE, build, context, import, options, start};
use crate::conformance::network::{ALLOWED, World};

/// Builds the image `app`. Returns its digest, and the numbers of the steps that did not come from the cache.
async fn rebuild(cluster: &Cluster, dir: &Path, flags: &str) -> (String, Vec<u32>) {
    let ended = cluster.try_cli(&format!("image build -t app -o json {flags} {}", dir.display())).await;
    assert_eq!(ended.code, Some(0), "{ended:#?}");
    let executed = ended.stderr.lines().filter(|line| !line.ends_with("(cached)"));
    let numbers = executed.filter_map(|line| line.strip_prefix('[')?.split('/').next()?.parse().ok());
    let response: Value = serde_json::from_str(&ended.stdout).unwrap();
    (response["build"]["digest"].as_str().unwrap().to_owned(), numbers.collect())
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn heredocs_write_files_and_run_scripts() {
    let steps = r#"
ARG WHO=world
WORKDIR /out
COPY <<a <<-'b' ./
"$WHO" \$WHO
a
	$WHO
	b
RUN <<EOF
# not an instruction
echo $WHO >c
EOF
RUN cat <<ONE >d && cat >e <<"TWO"
$((1 << 2))
ONE
FROM $WHO
TWO
RUN <<EOF
#!/bin/awk -f
BEGIN { print "awk" >"f" }
EOF
"#;
    alone(async move || {
        let (cluster, dockerfile) = (start(options(1, 1)).await, format!("FROM {BASE}{steps}"));
        let (digest, _) = rebuild(&cluster, &context(&cluster, &dockerfile, &[]), "").await;
        let files = cluster.cli("run --image app -- cat /out/*").await;
        assert_eq!(files, "\"world\" $WHO\n$WHO\nworld\n4\nFROM $WHO\nawk\n");
        let from_windows = format!("\u{feff}{}", dockerfile.replace('\n', "\r\n"));
        assert_eq!(rebuild(&cluster, &context(&cluster, &from_windows, &[]), "").await.0, digest);
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn mounts_leave_nothing_behind_and_copies_keep_directory_links() {
    let steps = "RUN --mount=target=/src,rw echo changed >/src/lib/file
        RUN --mount=target=/src --mount=type=cache,target=/src/target touch /src/target/a && ! touch /src/a
        RUN --mount=source=lib/file,target=/src/file --mount=type=secret,id=absent grep original /src/file
        RUN --mount=target=/src test ! -e /src/target && mkdir /real && ln -s real /lib
        COPY --link --chmod=u=rwX,go=X . optional* /
        RUN --mount=target=/dev/shm test -e /dev/shm/lib/file
        USER app
        WORKDIR /home/app
        RUN --mount=type=cache,target=cache,uid=1000 touch own cache/a";
    alone(async move || {
        let cluster = start(options(1, 1)).await;
        rebuild(
            &cluster,
            &context(&cluster, &format!("FROM {BASE}\n{steps}"), &[("lib/file", "original")]),
            "",
        )
        .await;
        let look = "readlink /lib; stat -c %a:%s /real/file; ls /home/app; test ! -e /src";
        assert_eq!(cluster.cli(&format!("run --image app -- {look}")).await, "real\n600:8\nown\n");
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn a_changed_command_without_a_layer_invalidates_later_steps() {
    alone(async move || {
        let cluster = start(options(1, 1)).await;
        for value in ["old", "new"] {
            let step = "RUN --mount=type=cache,target=/cache";
            let built =
                build(&cluster, "-t app", &format!("{step} printf {value} >/cache/a\n{step} cp /cache/a /"))
                    .await;
            assert_eq!(cluster.cli("run --image app -- cat /a").await, value, "{built:#?}");
        }
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn no_cache_empties_a_cache_mount_once() {
    let steps = "RUN --mount=type=cache,target=/cache mkdir /cache/new
        RUN --mount=type=cache,target=/cache test -d /cache/new";
    alone(async move || {
        let cluster = start(options(1, 1)).await;
        let dir = context(&cluster, &format!("FROM {BASE}\n{steps}"), &[]);
        for flags in ["", "--no-cache"] {
            assert_eq!(rebuild(&cluster, &dir, flags).await.1, [1, 2, 3]);
        }
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn parallel_builds_share_a_cache_mount_or_wait_for_it() {
    alone(async move || {
        let cluster = start(options(1, 1)).await;
        let step = |sharing: &str, command: &str| {
            format!("RUN --mount=type=cache,target=/c,sharing={sharing} {command}")
        };
        let start_until = async |steps: String, text: &str| {
            let recipe =
                v1::BuildRecipe { dockerfile: format!("FROM {BASE}\n{steps}"), ..Default::default() };
            let request = v1::StartBuildRequest {
                recipe: Some(recipe),
                images: vec!["app".into()],
                ..Default::default()
            };
            let id = cluster.client().start_build(request).await.unwrap().build.unwrap().build_id;
            eventually("the build logs the text", || async {
                let log = format!("{:?}", cluster.try_cli(&format!("image builds logs {id}")).await);
                if log.contains(text) { Ok(()) } else { Err(log) }
            })
            .await;
            id
        };
        let holder =
            start_until(step("shared", "touch /c/first && echo held-$((1)) && sleep 600"), "held-1").await;
        let waiter = start_until(step("locked", "ls /c/first /c/second"), "release the cache /c").await;
        for steps in [step("private", "test ! -e /c/first"), step("shared", "cp /c/first /c/second")] {
            let built = build(&cluster, "-t other", &steps).await;
            assert_eq!(built.code, Some(0), "{built:#?}");
        }
        cluster.cli(&format!("image builds cancel {holder}")).await;
        cluster.cli(&format!("image builds logs --follow {waiter}")).await;
        cluster.cli("run --image app -- true").await;
    });
}

#[test]
#[ignore = "needs root, crun, busybox, git, nft and iproute2"]
fn a_repository_is_added_again_when_its_branch_moves() {
    alone(async move || {
        let (world, mut options) = (world_with_repositories(), options(1, 1));
        options.agent_flags.extend(World::agent_flags());
        let (cluster, flags) = (start(options).await, format!("--egress-allow {ALLOWED}/32"));
        let path = format!("{ALLOWED}/cgi-bin/private/app.git");
        let url = format!("http://x-access-token:sesame@{path}");
        let dir = context(&cluster, &format!("FROM {BASE}\nADD --keep-git-dir {url} /app"), &[]);
        let (digest, _) = rebuild(&cluster, &dir, &flags).await;
        assert_eq!(rebuild(&cluster, &dir, &flags).await, (digest, vec![]));
        let look = "run --image app -- cat /app/version && ! grep -rq -e sesame -e Basic /app/.git";
        assert_eq!(cluster.cli(look).await, "second\n");
        // A plain file server offers no shallow fetches.
        let plain = format!("ADD http://{ALLOWED}/app.git /app\nRUN test -e /app/library/file");
        let built = build(&cluster, &format!("-t plain {flags}"), &plain).await;
        assert_eq!(built.code, Some(0), "{built:#?}");
        run(Command::new("git")
            .args(["-C", "app.git", "branch", "-qf", "main", "v1"])
            .current_dir(world.pages()));
        assert_eq!(rebuild(&cluster, &dir, &flags).await.1, [2]);
        assert_eq!(cluster.cli(look).await, "first\n");
        for (source, expected) in [
            (format!("{url}#missing"), "no branch or tag missing"),
            (format!("{url}#main:missing"), "no directory missing"),
            (format!("--checksum=0000000 {url}"), "differs from the checksum"),
            (format!("http://{path}"), "could not read Username"),
        ] {
            build(&cluster, &format!("-t app {flags}"), &format!("ADD {source} /app"))
                .await
                .failed_saying(&["line 2", expected]);
        }
    });
}

#[test]
#[ignore = "needs root, crun, busybox, nft and iproute2"]
fn a_download_is_verified_by_its_checksum() {
    alone(async move || {
        let (_world, mut options) = (World::start(), options(1, 1));
        options.agent_flags.extend(World::agent_flags());
        let (cluster, flags) = (start(options).await, format!("-t app --egress-allow {ALLOWED}/32"));
        let add = |content: &[u8]| {
            format!("ADD --checksum={} http://{ALLOWED}/index.html?a=b /new/", blob_digest(content))
        };
        build(&cluster, &flags, &add(b"other")).await.failed_saying(&["line 2", &blob_digest(b"world")]);
        let built = build(&cluster, &flags, &add(b"world")).await;
        assert_eq!(built.code, Some(0), "{built:#?}");
        assert_eq!(
            cluster.cli("run --image app -- stat -c %n:%a:%s /new/*").await,
            "/new/index.html:600:5\n"
        );
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn a_step_runs_again_only_if_its_inputs_change() {
    let steps = "COPY --exclude=* --exclude=!copied . /
        RUN --mount=source=mounted,target=/mounted cat /mounted /proc/sys/kernel/random/uuid >/random
        ARG VALUE
        RUN echo $VALUE >/value";
    alone(async move || {
        let mut cluster = start(options(1, 1)).await;
        let dir = context(&cluster, &format!("FROM {BASE}\n{steps}"), &[("copied", "1"), ("mounted", "1")]);
        let (first, executed) = rebuild(&cluster, &dir, "").await;
        assert_eq!(executed, [1, 2, 3, 4, 5]);

        File::open(dir.join("copied")).unwrap().set_modified(UNIX_EPOCH).unwrap();
        fs::write(dir.join("unrelated"), "").unwrap();
        cluster.kill_agent(0);
        cluster.start_agent(0);
        assert_eq!(rebuild(&cluster, &dir, "--build-arg no_proxy=a").await, (first, vec![]));

        assert_eq!(rebuild(&cluster, &dir, "--build-arg VALUE=a").await.1, [5]);
        fs::write(dir.join("mounted"), "2").unwrap();
        assert_eq!(rebuild(&cluster, &dir, "").await.1, [3, 4, 5]);
        fs::write(dir.join("copied"), "2").unwrap();
        assert_eq!(rebuild(&cluster, &dir, "").await.1, [2, 3, 4, 5]);
        fs::set_permissions(dir.join("copied"), Permissions::from_mode(0o755)).unwrap();
        assert_eq!(rebuild(&cluster, &dir, "").await.1, [2, 3, 4, 5]);
        import(&cluster, "default", &Archive::busybox().named(BASE).with_file("etc/new", b"")).await;
        assert_eq!(rebuild(&cluster, &dir, "").await.1, [1, 2, 3, 4, 5]);

        let (fresh, executed) = rebuild(&cluster, &dir, "--no-cache").await;
        assert_eq!(executed, [1, 2, 3, 4, 5]);
        // The cache restores blobs that the cluster has deleted.
        cluster.cli("image delete app").await;
        cluster.cli("image prune --older-than 0s").await;
        assert_eq!(rebuild(&cluster, &dir, "").await, (fresh, vec![]));
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn bad_input_fails_with_its_line_and_stays_inside_the_build() {
    alone(async move || {
        let cluster = start(options(1, 1)).await;
        let triggers =
            Archive::busybox().named("localhost:1/triggers:1").with_config(json!({"OnBuild": ["RUN a"]}));
        import(&cluster, "default", &triggers).await;
        let (dir, outside) =
            (context(&cluster, "", &[("a", ""), ("b", "")]), context(&cluster, "", &[("file", "")]));
        symlink(&outside, dir.join("out")).unwrap();
        symlink("..", dir.join("up")).unwrap();
        run(Command::new("tar").args(["-Pcf", "dots.tar", "--transform=s,^,../,", "a"]).current_dir(&dir));
        let long = format!("COPY {}* /", "./".repeat(2_048));
        for (steps, line, expected) in [
            ("COPY ../c /", 2, "outside the build context"),
            ("COPY out/file /", 2, "outside the build context"),
            ("COPY up/c /", 2, "outside the build context"),
            ("RUN --mount=source=out,target=/out true", 2, "outside the build context"),
            ("COPY . /\nFROM scratch\nCOPY --from=0 /out/file /", 4, "was not found"),
            ("ADD dots.tar /", 2, "cannot extract dots.tar"),
            ("COPY missing /", 2, "missing was not found in the build context"),
            ("COPY --parents a/missing /", 2, "was not found"),
            (long.as_str(), 2, "longer than 4096 bytes"),
            ("WORKDIR /app/a\nCOPY . /app/", 3, "cannot replace the directory /app/a"),
            ("RUN false\nRUN --mount=type=tmpfs,target=/dev true", 3, "/dev, which is reserved"),
            (
                "RUN ln -s /sys /link\nRUN --mount=type=tmpfs,target=/link/a true",
                3,
                "/sys/a, which is reserved",
            ),
            ("RUN --mount=target=/src --mount=type=tmpfs,target=/src/up/tmp true", 2, "through a link"),
            ("WORKDIR /etc/passwd", 2, "not a directory"),
            ("RUN truncate -s 100G /sparse", 2, "64 GiB"),
            ("RUN false\nRUN --mount=type=secret,id=key,required true", 3, "--secret id=key"),
            ("FROM localhost:1/triggers:1", 2, "ONBUILD RUN a"),
        ] {
            fs::write(dir.join("Dockerfile"), format!("FROM {BASE}\n{steps}")).unwrap();
            let ended = cluster.try_cli(&format!("image build -t app {}", dir.display())).await;
            ended.failed_saying(&[&format!("line {line}"), expected]);
        }

        let steps =
            "COPY . /\nCOPY a /out/\nWORKDIR /out/new\nRUN --mount=type=tmpfs,target=/out/tmp test -e /out/a";
        fs::write(dir.join("Dockerfile"), format!("FROM {BASE}\n{steps}")).unwrap();
        rebuild(&cluster, &dir, "").await;
        assert_eq!(outside.read_dir().unwrap().count(), 2);

        fs::write(dir.join("Dockerfile"), format!("FROM {BASE}\nCOPY --chown=nobody a b /file")).unwrap();
        let log = cluster.try_cli(&format!("image build -t app {}", dir.display())).await.stderr;
        assert!(log.contains("/etc/passwd; using the ID 0") && log.contains("write /file/"), "{log}");

        let message = failure_with_context(&cluster, fs::read(dir.join("dots.tar")).unwrap()).await;
        assert!(message.contains("cannot read the build context") && message.contains(".."), "{message}");
    });
}

/// Builds with an archive that the command line would not produce.
async fn failure_with_context(cluster: &Cluster, archive: Vec<u8>) -> String {
    let client = cluster.client();
    let context =
        client.upload_blob_bytes(v1::UploadBlobStart::default(), archive.into()).await.unwrap().digest;
    let recipe =
        v1::BuildRecipe { dockerfile: "FROM scratch\nCOPY . /".into(), context, ..Default::default() };
    let request =
        v1::StartBuildRequest { recipe: Some(recipe), images: vec!["app".into()], ..Default::default() };
    let id = client.start_build(request).await.unwrap().build.unwrap().build_id;
    cluster.try_cli(&format!("image builds logs --follow {id}")).await.stderr
}
