name: setup
description: Installs Rust in the version of `rust-version`, Go and micromamba, and restores the build caches.
inputs:
  cache:
    description: Whether to use what earlier runs have built.
    default: "true"
runs:
  using: composite
  steps:
    - shell: bash
      run: rustup default "$(.ci/rust)"
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: ${{ runner.temp }}/micromamba/micromamba
        init-shell: none
        generate-run-shell: false
        post-cleanup: none
    - shell: bash
      run: echo "$RUNNER_TEMP/micromamba" >>"$GITHUB_PATH"
    # The compiled dependencies. Only the job that builds the most saves them, to stay within the repository's quota.
    - if: inputs.cache == 'true'
      uses: Swatinem/rust-cache@v2
      with:
        shared-key: ci
        save-if: ${{ github.ref == 'refs/heads/main' && github.job == 'test' }}
    # The programs from Go modules and from conda-forge. Their folders have their versions in their names.
    - if: inputs.cache == 'true'
      uses: actions/cache@v5
      with:
        path: |
          ~/.cache/mizuya/conda
          ~/.cache/mizuya/kubernetes
        key: programs-${{ github.job }}-${{ matrix.target }}-${{ hashFiles('tools/kubernetes/**/go.sum', 'tools/kubernetes/**/*.go', 'tools/kubernetes/src/artifacts/go_modules.rs', 'scripts/conda-program') }}
