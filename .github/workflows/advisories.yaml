# Advisories appear without a commit, so this check has a schedule and blocks no change.
name: Advisories

on:
  schedule:
    - cron: "41 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: |
          rustup toolchain install
          . .ci/common
          conda cargo-deny cargo-deny
          cargo-deny --locked check advisories
