name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ matrix.script }}
    strategy:
      fail-fast: false
      matrix:
        script: [.ci/run, .ci/arm64]
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # The scripts need root, namespaces and Debian's packages.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      # Tests mount overlays in /tmp, which cannot be an overlay itself.
      volumes: [/tmp, "/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/last-release builds an earlier commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/github test
      - run: ${{ matrix.script }}
