name: gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # The gate needs Debian. Mounts and namespaces need the privileges. Tests with released programs run nightly.
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm # the compiler of benches/guard/x86_64.txt
      options: --privileged --init --volume /var/lib/docker
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: .ci/run
      # A part that is named fails if it has to skip.
      - run: .ci/run chart

  oldest-rust:
    runs-on: ubuntu-24.04
    container: rust:1.90-bookworm # rust-version of Cargo.toml
    steps:
      - uses: actions/checkout@v4
      - run: cargo check --locked

  package:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: cargo package --locked

  image:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: docker build --tag decklog .
      - run: docker run --rm --entrypoint etcdctl decklog version
