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
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      - run: make test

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
      # These scenarios need neither the audit log nor a route to the pods.
      - run: make test-e2e CLUSTER=kind ONLY=scenarios
        env:
          FILTER: >-
            quickstart:: validation:: sharing:: zones:: identity_of_objects identity_is_required documents_examples
            a_cache_that_is_applied_again a_cache_reverts scale_by_an_autoscaler scale_stays roll_to_a_wrong_image
            roll_that_a_budget live_changes_of_logs pod_loss_by_a_forced_delete
