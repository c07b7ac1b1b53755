name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "parts=$(.ci/nightly --list | jq --raw-input . | jq --slurp --compact-output .)" >>"$GITHUB_OUTPUT"

  nightly:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /var/lib/docker
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the commits of the releases
      - uses: ./.github/actions/prepare
      - run: .ci/nightly ${{ matrix.part }}
      - if: failure() || matrix.part == 'soak'
        uses: actions/upload-artifact@v4
        with:
          name: job-${{ strategy.job-index }}
          if-no-files-found: ignore
          path: |
            target/bugs/logs
            target/soak
            target/table
            target/fuzz/*.log
            target/fuzz/*-crash-*
