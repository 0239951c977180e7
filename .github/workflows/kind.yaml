# Runs .ci/kind. It replaces the part `cluster`, which has not been tried on GitHub's runners.
name: kind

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
    # It has Docker, kind, kubectl, helm and rustup.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: |
          sudo apt-get update -qq
          sudo apt-get install -qq -y --no-install-recommends busybox-static containernetworking-plugins tcpdump
          sudo modprobe -a tun br_netfilter
          rustup toolchain install
      - run: ${{ inputs.command }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: cluster-logs-${{ github.run_attempt }}
          path: target/kubernetes
