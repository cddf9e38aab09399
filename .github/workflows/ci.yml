# Runs the stages, and publishes a release for a tag vVERSION (docs/internals/releasing.md).
# This workflow is checked with actionlint, but it has not run on a forge.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

jobs:
  stages:
    runs-on: ${{ github.ref_type == 'tag' && vars.RELEASE_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: ${{ github.ref_type == 'tag' && 720 || 90 }}
    # The stages need root on Debian 12, namespaces and FUSE.
    container:
      # A newer clippy may have new warnings, which fail the lint stage.
      image: rust:1.95-bookworm
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade stages build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Prepare the container
        run: |
          git config --system --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          echo "CARGO_TARGET_DIR=$PWD/target" >> "$GITHUB_ENV"

      - name: Run the stages that fit
        if: github.ref_type != 'tag'
        run: .ci/run

      - name: Run every stage and build the release
        if: github.ref_type == 'tag'
        run: |
          tag="v$(cargo pkgid --package glimpse-node | sed 's/.*@//')"
          [ "$GITHUB_REF_NAME" = "$tag" ] || { echo "The tag of this version must be $tag."; exit 1; }
          cargo xtask test --all
          cargo xtask release
      - uses: actions/upload-artifact@v4
        if: github.ref_type == 'tag'
        with:
          name: releases
          path: target/releases
          if-no-files-found: error

  # A separate job, so that no test or build script has a token that can write.
  publish:
    if: github.ref_type == 'tag'
    needs: stages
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
