//! The flags and contexts of `docker build`.

use test_networks::alone;

use super::harness::{BASE, build};
use super::journeys::open_cluster;
use crate::cluster_images::support::{digest_of, script, succeeded};

#[test]
#[ignore = "needs root, crun, busybox and skopeo"]
fn flags_of_docker_build_take_effect_or_are_refused() {
    alone(async || {
        let cluster = open_cluster(&[]).await;
        let (own, other) = if cfg!(target_arch = "x86_64") { ("amd64", "arm64") } else { ("arm64", "amd64") };
        let steps = "LABEL a=old\nRUN (grep db /etc/hosts; ulimit -Sn; ulimit -Hn; grep shm /proc/mounts | grep -o 'size=[0-9]*k') >/seen";
        // The options must not find this step in the cache.
        succeeded(build(&cluster, "-t app", steps).await);
        let flags = format!(
            "-t app -q --platform linux/{own} --label a=b,c --label empty --annotation note=1 --add-host db:192.0.2.7 \
             --ulimit nofile=100:200 --shm-size 96m -m 1g --network default --progress plain --load --rm=true \
             --provenance=false --no-cache=false --iidfile {0}/id --metadata-file {0}/metadata",
            cluster.folder().display()
        );
        let built = build(&cluster, &flags, steps).await;
        assert_eq!((built.code, &*built.stderr), (Some(0), ""));
        let seen = cluster.cli(&format!("run --image {} -- cat /seen", built.stdout.trim())).await;
        assert_eq!(seen, "192.0.2.7\tdb\n100\n200\nsize=98304k\n");
        let digest = digest_of(&cluster, "app").await;
        let inspect = format!(
            r#"grep -x app:latest@{digest} id; grep {digest} metadata; sk image export app app.tar
            skopeo inspect --raw --config oci-archive:app.tar | grep -F '"a":"b,c","empty":""'
            skopeo inspect --raw oci-archive:app.tar | grep -F '"note":"1"'"#
        );
        succeeded(script(&cluster, &inspect).await);

        let stages = format!("RUN touch /first\nFROM {BASE} AS last\nCOPY --from=0 /first /");
        succeeded(build(&cluster, "-t app", &stages).await);
        let log = succeeded(build(&cluster, "-t app --no-cache-filter last", &stages).await);
        assert!(log.contains("RUN touch /first (cached)") && log.contains("/first /\n"), "{log}");

        for (flags, reason) in [
            (&*format!("--platform linux/{other}"), "machine of that architecture"),
            ("--platform linux/amd64,linux/arm64", "one platform"),
            ("--push", "--push is not supported"),
            ("--ssh default", "--secret"),
            ("--sbom=true", "attestations"),
            ("--add-host db:host-gateway", "not an IP address"),
            ("--add-host a/b=192.0.2.7", "host name"),
            ("--ulimit rtprio=1", "only the limits"),
            ("--ulimit nofile=2:1", "soft limit"),
            ("--ulimit nofile=-1", "at most"),
        ] {
            let refused = build(&cluster, &format!("-t app {flags}"), "RUN true").await;
            assert!(refused.code != Some(0) && refused.stderr.contains(reason), "{flags}: {refused:#?}");
        }
    });
}

#[test]
#[ignore = "needs root, crun, busybox and git"]
fn contexts_come_from_standard_input_repositories_and_images() {
    const SCRIPT: &str = r#"
        has() { test "$(sk run --image app -- sh -c "$1" | xargs)" = "$2"; }
        mkdir -p repo.git/sub; cd repo.git
        printf 'FROM %s\nCOPY . /c\n' $base | tee Dockerfile >sub/Other
        echo tagged >sub/file; ln -s .. out
        git init -q; git add .; commit='git -c user.name=me -c user.email=me@localhost commit -qam text'
        $commit; git tag v1; echo newest >sub/file; $commit; cd ..

        sk image build -t app - <repo.git/Dockerfile; has 'ls -A /c' ''
        tar -C repo.git/sub -cz . | sk image build -t app -f Other -; has 'cat /c/file' newest
        tar -C repo.git/sub -c . | sk image build -t app - 2>&1 | grep 'has no Dockerfile'

        export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=url.file://$PWD/.insteadOf GIT_CONFIG_VALUE_0=https://localhost:1/
        url=https://localhost:1/repo.git; umask 077
        sk image build -t app $url; has 'ls -A /c; stat -c%a /c/sub/file' 'Dockerfile out sub 644'
        sk image build -t app -f Other $url#v1:sub; has 'cat /c/file' tagged
        sk image build -t app $url#v1:out 2>&1 | grep 'has no directory'
        sk image build -t app $url#v2 2>&1 | grep 'cannot fetch'

        printf 'FROM scratch AS stage\nFROM localhost:1/none\nCOPY --from=stage /c/file /a\nCOPY --from=more file /b' |
            sk image build -t app --build-context localhost:1/none=docker-image://$base \
                --build-context stage=docker-image://app --build-context more=repo.git/sub -
        has 'cat /a /b' 'tagged newest'"#;
    alone(async || {
        succeeded(script(&open_cluster(&[]).await, &format!("set -x; base={BASE}{SCRIPT}")).await);
    });
}

#[test]
#[ignore = "needs root, crun, busybox and skopeo"]
fn gzip_applies_to_cached_steps_and_to_the_base_image() {
    const SCRIPT: &str = r"
        printf 'FROM base\nRUN echo 2 >/b' >steps
        sk image build -t app - <steps
        sk image build -t app --compression gzip - <steps 2>&1 | grep 'RUN.*(cached)'
        sk image export app app.tar
        test $(skopeo inspect --raw oci-archive:app.tar | grep -o tar+gzip | wc -l) = 3
        for layer in $(skopeo inspect oci-archive:app.tar -f '{{range .Layers}}{{.}} {{end}}' | tr : /); do
            tar -xOf app.tar blobs/$layer | gzip -t
        done
        sk image import -n other app.tar";
    alone(async || {
        let cluster = open_cluster(&[]).await;
        succeeded(build(&cluster, "-t base", "RUN echo 1 >/a").await);
        succeeded(script(&cluster, SCRIPT).await);
        assert_eq!(cluster.cli("run -n other --image app -- cat /a /b").await, "1\n2\n");
    });
}
