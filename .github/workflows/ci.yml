name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The script installs Debian packages as root, and some tests create network and mount namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init

    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/setup-node@v4
        with:
          node-version: 22

      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      - uses: actions/cache@v4
        with:
          path: ~/.cache/quorate
          key: checks-${{ hashFiles('Cargo.lock', '.github/workflows/ci.yml') }}
          restore-keys: checks-

      - name: Prepare the container
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends python3-venv
          rustup component add clippy rustfmt
          git config --global --add safe.directory "$GITHUB_WORKSPACE"

      - run: .ci/run
