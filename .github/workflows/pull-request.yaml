# The checks for every pull request and every push to main. See docs/internals/releases.md.
name: pull request
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  audit:
    name: audit and docs
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      - run: make --keep-going audit docs

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        # `make lint` compares with earlier commits.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: ./.github/actions/setup
      - run: make --keep-going test lint

  kind:
    name: demo and core scenarios on kind
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      # The runner's image has Docker, kind and kubectl.
      - run: make demo CLUSTER=kind
      - run: make test-e2e CLUSTER=kind ONLY=scenarios FILTER="$(grep -v '^#' .ci/core-scenarios | xargs)"
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: logs-kind
          path: |
            target/e2e
            target/logs
          if-no-files-found: ignore
