# shellcheck shell=bash
# Runs commands as named stages, and ends with their times and the number of tests. Sourced by `run`, `test` and
# `test-e2e`.
#
# ONLY="root demo" selects stages. If CI is set, a skipped test is a failure.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1
# shellcheck source=scripts/static-build.sh
source scripts/static-build.sh

workspace=(--profile ci --workspace)
logs="${CARGO_TARGET_DIR:-target}/logs/$(basename "$0")"
rm -rf "$logs"
mkdir -p "$logs"
summary=()
failed_stages=()
# Any white space separates words, including the line breaks of a workflow.
read -rd '' -a only_words <<<"${ONLY:-}"
read -rd '' -a filter_words <<<"${FILTER:-}"
ONLY=${only_words[*]} FILTER=${filter_words[*]}
# It would override .config/nextest.toml.
unset NEXTEST_RETRIES

# declare_stages NAME...: refuses an ONLY that names any other stage, which would pass without testing anything.
declare_stages() {
    for name in ${ONLY:-}; do
        [[ " $* " == *" $name "* ]] && continue
        echo "there is no stage '$name': choose from $*" >&2
        exit 2
    done
    trap finish EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
}

wanted() { [ -z "${ONLY:-}" ] || [[ " $ONLY " == *" $1 "* ]]; }

# stage NAME COMMAND...: runs a command with its output in a log, unless ONLY leaves it out. Returns its exit status.
stage() {
    local name=$1 begin=$SECONDS result=ok
    shift
    wanted "$name" || return 0
    printf '\n=== %s\n' "$name"
    if ! "$@" 2>&1 | tee "$logs/$name.log"; then
        result=FAILED
        failed_stages+=("$name")
    fi
    summary+=("$(printf '%-14s %-7s %5d s' "$name" "$result" $((SECONDS - begin)))")
    [ "$result" = ok ]
}

# Like `stage`, for what later stages need: ONLY doesn't apply, and a failure ends the script.
prerequisite() { ONLY="" stage "$@" || exit 1; }

# run_tests FILTER...: runs tests that need no Kubernetes, including those that plain `cargo test` ignores.
run_tests() {
    if scripts/with-tools cargo-nextest -- true; then
        scripts/with-tools cargo-nextest -- cargo nextest run --cargo-profile ci --workspace -- --include-ignored "$@"
    else
        echo "using cargo test, which is slower and has no timeout per test"
        cargo test "${workspace[@]}" --tests --no-fail-fast -- --include-ignored "$@"
    fi
}

# list_tests CARGO_ARGUMENT...: prints the names of the selected tests.
list_tests() { cargo test --quiet "${workspace[@]}" "$@" -- --list | sed -n 's/: test$//p'; }

# check_filter SOURCE WORD...: refuses a word that no name on the input contains. Other words would hide the typo.
check_filter() {
    local names word
    names=$(cat)
    for word in "${@:2}"; do
        [[ $word == --* || $names == *"$word"* ]] && continue
        echo "error: $1 contains '$word', which matches no test that it can select here"
        return 1
    done
}

# skip REASON CARGO_ARGUMENT...: counts the selected tests as skipped.
skip() { list_tests "${@:2}" | sed "s/.*/SKIPPED &: $1/"; }

# Prints all logs without colors and NUL bytes, which would hide lines from grep.
plain_logs() { LC_ALL=C sed 's/\x1b\[[0-9;]*m//g; s/\x00//g' "$logs"/*.log; }

# count PATTERN: sums the numbers before a word in the closing lines of cargo test and nextest.
count() {
    plain_logs | grep -E '^test result: |^ +Summary \[' | grep -oE "[0-9]+ ($1)" | awk '{ sum += $1 } END { print sum + 0 }'
}

# A stage that has stages of its own prints each of these lines twice.
skipped_tests() { grep -ah '^SKIPPED ' "$logs"/*.log | sort -u; }

# A script redefines this function to remove what it has started.
clean_up() { :; }

finish() {
    local status=$? name passed skipped
    trap - EXIT INT TERM
    # Ctrl-C also ends the reader in `make test-e2e | tee log`. That must not prevent the cleanup.
    trap '' PIPE
    clean_up
    printf '\n--- stages, with logs in %s\n' "$logs"
    printf '%s\n' "${summary[@]}"
    printf '%-22s %5d s\n' all "$SECONDS"
    for name in "${failed_stages[@]}"; do
        status=1
        printf '\n--- errors of %s\n' "$name"
        { grep -ahE -A3 "^ *Error: |panicked at |^error| TIMEOUT " "$logs/$name.log" || tail -n 12 "$logs/$name.log"; } |
            grep -avE "^--$|RUST_BACKTRACE" | cut -c1-400 | head -n 40
    done
    passed=$(count passed)
    skipped=$(($(skipped_tests | wc -l) + $(count ignored)))
    skipped_tests
    if [ "$skipped" != 0 ] && [ -n "${CI:-}" ]; then
        echo "error: in CI, a skipped test is a failure"
        status=1
    fi
    # ONLY alone may select stages that have no tests to count.
    if [ "$passed" = 0 ] && { [ -z "${ONLY:-}" ] || [ -n "${FILTER:-}" ]; }; then status=1; fi
    echo "$passed passed, $(count 'failed|timed out') failed, $skipped skipped"
    exit "$status"
}
