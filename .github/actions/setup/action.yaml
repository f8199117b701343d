name: setup
description: Installs Rust in the version of `rust-version`, Go and micromamba.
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
