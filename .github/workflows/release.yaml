# CONTRIBUTING.md says how a release is made, and which settings the repository needs.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/full.yaml

  publish:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The executables get the glibc that the tests ran with.
    container: rust:1.100-bookworm
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/github release
      - run: deploy/release "$GITHUB_REF_NAME" "${REGISTRY:?set this variable of the repository}/$GITHUB_REPOSITORY"
        env:
          REGISTRY: ${{ vars.REGISTRY }}
      - run: deploy/publish
        env:
          # The workflow's token is only for GitHub's registry, so a user's name switches it off.
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ vars.REGISTRY_USER == '' && github.token || secrets.REGISTRY_PASSWORD }}
          GH_REPO: ${{ github.server_url }}/${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
