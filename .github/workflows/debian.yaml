# Runs a script of .ci as root on Debian.
name: Debian

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The scripts need root, namespaces and Debian's packages.
    container:
      image: rust:1.100-bookworm
      # Docker's 64 MB of shared memory are too few for Chromium.
      options: --privileged --init --shm-size 2g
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
      - run: ${{ inputs.command }}
