# Tests, builds, signs and publishes a release for each tag such as v1.2.3. The jobs that compile and run code from
# dependencies have no secrets and can't write. They use no build caches, which other workflows could have poisoned.
# docs/internals/releases.md lists the repository settings that this needs.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
env:
  REGISTRY: ${{ vars.REGISTRY }}
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 270
    steps:
      - uses: actions/checkout@v6
        # `make lint` and `make update` compare with earlier commits.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: ./.github/actions/setup
        with: { cache: false }
      - run: make audit
      - run: make lint test sim-operator
      - run: .ci/as-root make test-e2e SLICE=all
      - run: .ci/as-root make update

  macos-plugin:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - run: rustup default "$(.ci/rust)"
      - run: scripts/macos-plugin
      - uses: actions/upload-artifact@v6
        with: { name: macos-plugins, path: target/macos-plugins, if-no-files-found: error }

  build:
    needs: macos-plugin
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
        with: { cache: false }
      - uses: actions/download-artifact@v7
        with: { name: macos-plugins, path: target/macos-plugins }
      - run: VERSION=${GITHUB_REF_NAME#v} .ci/as-root make release
        env:
          MACOS_PLUGINS: target/macos-plugins
          DOWNLOAD_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
      - uses: actions/upload-artifact@v6
        # With a wildcard, the artifact keeps the name of the folder.
        with: { name: release, path: target/release-*, if-no-files-found: error }

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write # to create the release page
      id-token: write # to sign without a key
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - uses: sigstore/cosign-installer@v4.1.2
      - uses: actions/download-artifact@v7
        with: { name: release, path: target }
      # The runner's image has skopeo, Helm and gh.
      - run: VERSION=${GITHUB_REF_NAME#v} .ci/publish
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
      - run: VERSION=${GITHUB_REF_NAME#v} .ci/release-page
        env:
          GH_TOKEN: ${{ github.token }}
