name: Test machine
description: Prepares a privileged container for .ci/run

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - name: Trust the checkout, and allow user namespaces
      shell: bash
      run: |
        git config --system --add safe.directory "$GITHUB_WORKSPACE"
        echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
    # Keeps the compiled dependencies between runs. The files of a release are built without a cache.
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: tests
        save-if: ${{ github.ref == 'refs/heads/main' && github.event_name == 'push' }}
