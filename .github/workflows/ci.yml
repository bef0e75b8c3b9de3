# Checks every change, runs all tests each night, and publishes a release for a tag. See "Release" in docs/develop/contributing.md.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v[0-9]*"]
  # A rehearsal: runs all tests, builds and checks the files of a release, and publishes nothing.
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  # Lists the arguments of `.ci/run`: none for a change, and also each part at night and for a release.
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        env:
          ALL: ${{ github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
        run: |
          parts=$(.ci/run --list | jq -Rnc '[""] + [inputs | split(" ")[0] | select(env.ALL == "true")]')
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  test:
    name: .ci/run ${{ matrix.part }}
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.plan.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: &privileged
      image: rust:1.100-bookworm
      # The tests create namespaces, control groups, loop devices and overlays, which cannot be on the container's own overlay.
      options: --privileged --init --cgroupns host --volume /dev:/dev --volume /tmp
    steps:
      - &checkout-with-history
        uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/test-machine
      # The runners have cgroup v2, and the kubelet's test needs v1.
      - run: .ci/run --allow-skip kubelet ${PART:+"$PART"}
        env:
          PART: ${{ matrix.part }}

  # The README's test command, as an ordinary user with only what the README names.
  readme:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-slim-bookworm
      options: --init
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends curl
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: |
          useradd --create-home user
          chown --recursive user .
          setpriv --reuid user --regid user --clear-groups env HOME=/home/user CARGO_HOME=/home/user/.cargo cargo test --workspace

  build:
    if: github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container:
      # A program linked on the runner itself would need a newer glibc.
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns host --volume /tmp
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Trust the checkout, and allow user namespaces
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - name: Install tools
        run: |
          apt-get update
          apt-get install -y --no-install-recommends buildah busybox-static crun dpkg-dev procps python3-pip python3-venv \
            systemd-standalone-sysusers
      - run: deploy/release ${TAG:+--tag "$TAG"}
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      - run: .ci/install-check wheel uvx archive deb image
      - uses: actions/upload-artifact@v7
        with:
          name: build-${{ runner.arch }}
          path: target/artifacts
          compression-level: 0
          if-no-files-found: error

  # The clients for macOS and Windows. These runners cannot start a cluster.
  client:
    if: github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy
      - run: cargo clippy --locked --package sandkeeper -- -D warnings
      - run: python deploy/packaging/client.py
      - run: python deploy/packaging/client_check.py target/artifacts
      - uses: actions/upload-artifact@v7
        with:
          name: build-${{ matrix.runner }}
          path: target/artifacts
          compression-level: 0
          if-no-files-found: error

  # The one test that needs a file from another machine.
  arm64:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: *privileged
    steps:
      - *checkout-with-history
      - uses: ./.github/actions/test-machine
      - uses: actions/download-artifact@v8
        with:
          name: build-ARM64
          path: /tmp/arm64
      - run: SANDKEEPER_TEST_ARM64_WHEEL=$(echo /tmp/arm64/*.whl) .ci/run guests --only arm64

  merge:
    needs: [build, client]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: build-*
      # Both builds for Linux have a THIRD-PARTY.txt. The check fails if they differ.
      - name: Merge the systems and architectures
        run: |
          mkdir release
          for build in build-*; do cp "$build"/* release; done
          sort --key 2 build-*/SHA256SUMS | uniq >release/SHA256SUMS
          cd release && sha256sum --check SHA256SUMS
      # A fault in the images must show before anything is published.
      - name: Rehearse the index of the images
        run: |
          buildah manifest create index
          for image in release/*.oci.tar; do buildah manifest add index "oci-archive:$image"; done
          buildah manifest push --all index oci:index
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: release
          compression-level: 0
          if-no-files-found: error

  # Each destination has its own job, with only its own permission. A failed job can be repeated alone.
  github:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [test, readme, arm64, merge]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag --prerelease="$PRERELEASE" --title "Sandkeeper ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."

  registry:
    needs: github
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - name: Push the images under one index
        env:
          TOKEN: ${{ github.token }}
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
          buildah manifest create index
          for image in ./*.oci.tar; do buildah manifest add index "oci-archive:$image"; done
          buildah manifest push --all index "docker://ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"

  pypi:
    needs: github
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
