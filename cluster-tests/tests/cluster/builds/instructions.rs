//! Instructions that buildah 1.28 lacks or treats differently from Docker, the step cache, and bad input.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use cluster_tests::Cluster;
use sandkeeper_client::blob_digest;
use sandkeeper_proto::v1;
use serde_json::{Value, json};
use test_containerd::Archive;
use test_networks::alone;

use super::harness::{BASE, build, context, import, options, run, start};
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
        let files = cluster.cli("run --image app -- cat /out/* && test ! -e /.heredoc").await;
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
    let steps = "COPY copied /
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
            ("COPY ../a /", 2, "outside the build context"),
            ("COPY out/file /", 2, "outside the build context"),
            ("COPY up/* /", 2, "outside the build context"),
            ("RUN --mount=source=out,target=/out true", 2, "outside the build context"),
            ("COPY . /\nFROM scratch\nCOPY --from=0 /out/file /", 4, "was not found"),
            ("ADD dots.tar /", 2, "cannot extract dots.tar"),
            ("COPY missing /", 2, "missing was not found in the build context"),
            ("COPY a b /file", 2, "write /file/"),
            (long.as_str(), 2, "longer than 4096 bytes"),
            ("WORKDIR /app/a\nCOPY . /app/", 3, "cannot replace the directory /app/a"),
            ("RUN false\nRUN --mount=type=tmpfs,target=/dev true", 3, "/dev, which is reserved"),
            (
                "RUN ln -s /sys /link\nRUN --mount=type=tmpfs,target=/link/a true",
                3,
                "/sys/a, which is reserved",
            ),
            ("RUN --mount=target=/src --mount=type=tmpfs,target=/src/up/tmp true", 2, "through a link"),
            ("COPY --chown=nobody a /", 2, "/etc/passwd"),
            ("WORKDIR /etc/passwd", 2, "not a directory"),
            ("RUN truncate -s 100G /sparse", 2, "64 GiB"),
            ("RUN false\nRUN --mount=type=secret,id=key,required true", 3, "--secret id=key"),
            ("RUN false\nFROM localhost:1/triggers:1\nCOPY --from=0 /bin /", 3, "ONBUILD"),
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
