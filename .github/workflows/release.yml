name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  archive:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    container: rust:1.95-bookworm # its C library decides which glibc the archive needs
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add llvm-tools
      - run: deploy/release.sh
      - run: tests/first_session.sh target/optimized/*/dist/decklog
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: target/package/*.tar.gz

  # A maintainer adds the notes of CHANGELOG.md to the draft, and publishes it.
  draft:
    if: github.ref_type == 'tag'
    needs: archive
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      # This fails if the tag is not the version of the program.
      - run: sha256sum "decklog-${GITHUB_REF_NAME#v}"-linux-{amd64,arm64}.tar.gz >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*.tar.gz SHA256SUMS

  # The repository's variable REGISTRY is the host for image and chart. GitHub's own registry takes the workflow's token.
  # Others need the variable REGISTRY_USER and the secret REGISTRY_PASSWORD.
  image:
    needs: draft
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      LOGIN: ${{ vars.REGISTRY_USER || github.actor }}
      PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
    steps:
      - run: docker login "${REGISTRY:?set this variable of the repository}" --username "$LOGIN" --password-stdin <<<"$PASSWORD"
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.arch }}
      - run: |
          image=$REGISTRY/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-${{ matrix.arch }}
          tar -xzf decklog-*.tar.gz
          deploy/image.sh decklog-*/decklog "$image"
          docker run --rm "$image" --version
          docker push "$image"

  chart:
    needs: image
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      LOGIN: ${{ vars.REGISTRY_USER || github.actor }}
      PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
    steps:
      - run: docker login "$REGISTRY" --username "$LOGIN" --password-stdin <<<"$PASSWORD"
      - run: helm registry login "$REGISTRY" --username "$LOGIN" --password-stdin <<<"$PASSWORD"
      - uses: actions/checkout@v4
      # The chart's image is one name for both architectures.
      - run: |
          repository=$REGISTRY/${GITHUB_REPOSITORY,,} version=${GITHUB_REF_NAME#v}
          docker buildx imagetools create --tag "$repository:$version" "$repository:$version"-{amd64,arm64}
          deploy/chart.sh "$repository" .
          helm push "decklog-$version.tgz" "oci://$REGISTRY/${GITHUB_REPOSITORY_OWNER,,}/charts"
