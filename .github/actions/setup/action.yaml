name: setup
description: Installs Rust in the version of `rust-version`, Go and micromamba, and restores the build caches.
inputs:
  cache:
    description: Whether to use what earlier runs have built.
    default: "true"
runs:
  using: composite
  steps:
    # A runner guarantees only 14 GB of free disk space, and `make update` and `make release` compile several times.
    - if: runner.environment == 'github-hosted'
      shell: bash
      run: |
        [ "$(df --output=avail --block-size=G . | tr -dc 0-9)" -ge 40 ] ||
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
    - shell: bash
      run: rustup default "$(.ci/rust)"
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        # The action forbids Go to download a toolchain, and the runner's patch version may be older than a go.mod asks.
        check-latest: true
        cache: false
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: ${{ runner.temp }}/micromamba/micromamba
        init-shell: none
        generate-run-shell: false
        post-cleanup: none
    # The compiled dependencies. Only the job that builds the most saves them, to stay within the repository's quota.
    - if: inputs.cache == 'true'
      uses: Swatinem/rust-cache@v2
      with:
        shared-key: ci
        save-if: ${{ github.ref == 'refs/heads/main' && github.job == 'test' }}
    # The programs from Go modules and from conda-forge. Their folders have their versions in their names. The
    # pattern leaves out the state of a running cluster, which belongs to one machine.
    - if: inputs.cache == 'true'
      uses: actions/cache@v5
      with:
        path: |
          ~/.cache/mizuya/conda
          ~/.cache/mizuya/kubernetes/*-*
        key: programs-${{ github.job }}-${{ matrix.target }}-${{ hashFiles('tools/kubernetes/**/go.sum', 'tools/kubernetes/**/*.go', 'tools/kubernetes/src/artifacts/go_modules.rs', 'scripts/conda-program') }}
