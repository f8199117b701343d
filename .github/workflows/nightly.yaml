# The suites that are too long for a pull request. See docs/internals/releases.md.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  suite:
    name: ${{ matrix.target }}${{ matrix.view == 'cluster' && ' (cluster view)' || '' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint
          - test
          - test-e2e
          - test-install
          - update
          - audit
          - sim
          - sim-operator
          - sim-porcupine
          - sim-mutants
          - linearizability
          - fuzz
          - sanitize
          - miri
          - oldest-kubernetes
          - chaos
          - loads
          - clients
          - frameworks
          - apps
          - gitops
          - keda
          - monitoring
          - scale
          - bench-instructions
        view: [single]
        include:
          - { target: clients, view: cluster }
          - { target: frameworks, view: cluster }
    steps:
      - uses: actions/checkout@v6
        # `make lint` and `make update` compare with earlier commits, and `make test-install` clones this repository.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: ./.github/actions/setup
      - run: .ci/as-root make "$SUITE"
        env:
          SUITE: ${{ matrix.target }}
          VIEW: ${{ matrix.view }}
          SLICE: all
          # Every night has new seeds, also in `make test`. The suites print them.
          FIRST: ${{ github.run_id }}000
          PROPTEST_RNG_SEED: ${{ github.run_id }}
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: logs-${{ matrix.target }}-${{ matrix.view }}
          path: |
            target/e2e
            target/logs
            node/fuzz/artifacts
          if-no-files-found: ignore

  dockerfile:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        architecture: [amd64, arm64]
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - run: make dockerfile
        env:
          ARCHITECTURE: ${{ matrix.architecture }}

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - run: rustup default "$(.ci/rust)"
      - run: cargo check --locked --all-targets
      - run: scripts/macos-plugin
