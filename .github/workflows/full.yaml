# Every test at full size: each night, on request, and before a release.
name: Full

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/debian.yaml
    with:
      command: .ci/full --without cluster --without services --without migration --without arm64 --without soak

  cluster:
    uses: ./.github/workflows/kind.yaml
    with:
      command: .ci/kind

  arm64:
    uses: ./.github/workflows/debian.yaml
    with:
      command: .ci/full arm64

  soak:
    uses: ./.github/workflows/debian.yaml
    with:
      command: .ci/full soak
