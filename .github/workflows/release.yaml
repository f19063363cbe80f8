# Builds and tests the last release of tests/golden/releases.txt, tags it, and drafts it on GitHub. See CONTRIBUTING.md.
name: release
on: workflow_dispatch
permissions:
  contents: read
concurrency: release

jobs:
  name:
    runs-on: ubuntu-24.04
    outputs:
      commit: ${{ steps.name.outputs.commit }}
      tag: ${{ steps.name.outputs.tag }}
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0 }
      - id: name
        run: deploy/release/tag.sh >>"$GITHUB_OUTPUT"

  linux:
    needs: name
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # Debian 12 with git and a C compiler. The test of the image starts containers.
    container: { image: "buildpack-deps:bookworm", options: --privileged }
    steps:
      - uses: actions/checkout@v5
        with: { ref: "${{ needs.name.outputs.commit }}" }
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none, micromamba-binary-path: /usr/local/bin/micromamba }
      - run: .ci/install --release
      - run: deploy/release/make.sh target/files
      - run: tests/install/run.sh target/files archive debian wheel image old-glibc arm64
      - uses: actions/upload-artifact@v4
        with: { name: linux, path: target/files/crema* }

  macos:
    needs: name
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with: { ref: "${{ needs.name.outputs.commit }}" }
      - run: deploy/package.sh target/files
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: |
            target/files/*-darwin.tar.gz
            target/files/*.whl

  macos-tests:
    needs: name
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with: { ref: "${{ needs.name.outputs.commit }}" }
      # With CI, a test fails if it lacks a program that only .ci/install provides.
      - run: env -u CI cargo test --workspace --locked --no-fail-fast

  draft:
    needs: [name, linux, macos]
    # A failure on macOS leaves out only its own files.
    if: ${{ !cancelled() && needs.linux.result == 'success' }}
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      TAG: ${{ needs.name.outputs.tag }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0 }
      - uses: actions/download-artifact@v4
        with: { path: target/files, merge-multiple: true }
      - run: deploy/release/checksums.sh target/files
      - run: deploy/release/tag.sh --create && git push origin "$TAG"
      - run: gh release create "$TAG" --draft --verify-tag --notes "See CHANGELOG.md and docs/upgrading.md." target/files/*
