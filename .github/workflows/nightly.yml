name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        part: [random, kubeadm, conversion, bugs, fuzz, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update -qq && apt-get install -qq --yes iproute2 python3-pip python3-venv
      - run: rustup component add clippy rustfmt
      - run: .ci/nightly ${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.part }}
          if-no-files-found: ignore
          path: |
            target/bugs/logs
            target/fuzz/*.log
            target/fuzz/*-crash-*
