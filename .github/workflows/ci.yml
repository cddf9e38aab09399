# Runs `.ci/run` and every job of tests/STAGES.md, and publishes a release for a tag vVERSION
# (docs/internals/releasing.md).
# This workflow is checked with actionlint, but it has not run on a forge.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        job: [ci, checks, faults, upgrade, package, clients, glance, storage, edge, monitoring, cloud, host, deploy]
    runs-on: &runner ${{ github.ref_type == 'tag' && vars.RELEASE_RUNNER || 'ubuntu-24.04' }}
    # Without a cache, a job first builds the tests and installs its tools.
    timeout-minutes: 180
    # The stages need root on Debian 12, namespaces and FUSE.
    container: &container
      # A newer clippy may have new warnings, which fail the lint stage.
      image: rust:1.100-bookworm
      options: --init --privileged
    steps:
      - &checkout
        uses: actions/checkout@v5
        with:
          # The stages upgrade and package build the last release.
          fetch-depth: 0
          persist-credentials: false
      - &micromamba
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - &prepare
        name: Prepare the container
        run: |
          git config --system --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          echo "CARGO_TARGET_DIR=$PWD/target" >> "$GITHUB_ENV"

      # Stage lint-code runs the console's linters.
      - if: matrix.job == 'ci'
        uses: actions/setup-node@v6
        with:
          node-version: 26
      - if: matrix.job == 'ci'
        run: .ci/run
      - if: matrix.job != 'ci'
        run: cargo xtask test --job ${{ matrix.job }}

  release:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: *runner
    container: *container
    steps:
      - *checkout
      - *micromamba
      - *prepare
      - name: Build the release
        run: |
          tag="v$(cargo pkgid --package glimpse-node | sed 's/.*@//')"
          [ "$GITHUB_REF_NAME" = "$tag" ] || { echo "The tag of this version must be $tag."; exit 1; }
          cargo xtask release
      - uses: actions/upload-artifact@v4
        with:
          name: releases
          path: target/releases
          if-no-files-found: error

  # A separate job, so that no test or build script has a token that can write.
  publish:
    if: github.ref_type == 'tag'
    needs: release
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: releases
      - name: Publish the release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          cd "${GITHUB_REF_NAME#v}"
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file RELEASE.md ./*
