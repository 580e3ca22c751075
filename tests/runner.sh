#!/usr/bin/env bash
# Cargo starts every test binary through this script (.cargo/config.toml), which selects tests for tests/queue.sh.
#
#   WEFT_TEST_TIER=system   select the tests that are ignored with the reason "system tier: ..."; likewise `long`
#   WEFT_TEST_QUEUE=DIR     only add them to this queue, which the caller runs after the last binary
set -uo pipefail
binary=$1
shift
# `cargo run`, doctests, benchmarks and nextest need none of this.
[[ $binary == */build/*/out/* && -z ${NEXTEST-} && ! " $* " =~ \ (--bench|--list|--help|-h)\  ]] || exec "$binary" "$@"

tier=${WEFT_TEST_TIER-} shared_queue=${WEFT_TEST_QUEUE-}
unset WEFT_TEST_TIER WEFT_TEST_QUEUE

if [[ $binary == */debug/build/* ]]; then
    limit=${WEFT_TEST_TIMEOUT_S:-900} queue_flags=(--in-memory "--test-threads=${RUST_TEST_THREADS:-1}")
else
    limit=${WEFT_TEST_TIMEOUT_S:-7200} queue_flags=()
fi

# Unit tests share a process. The harness names one that has run for a minute.
if [[ ${binary##*/} == weft* && -z $tier ]]; then
    exec timeout --foreground --verbose --kill-after 10 "$limit" "$binary" "$@"
fi

run_ignored=false
for arg; do
    case $arg in
    --ignored | --include-ignored) run_ignored=true ;;
    --nocapture | --no-capture | --test-threads=*) queue_flags+=("$arg") ;;
    esac
done

list() { "$binary" "$@" --list | sed -n 's/: test$//p'; }

# The harness's line for each of these ignored tests. Only its report shows the reasons; nothing runs.
reasons() { (($# == 0)) || "$binary" --exact --color never "$@" | grep '^test .* \.\.\. ignored'; }

names=$(list "$@") || exit
ignored=$(comm -12 <(sort <<<"$names") <(list --ignored | sort))
if [[ -n $tier ]]; then
    names=$(reasons $ignored | awk -v reason="ignored, $tier tier:" 'index($0, reason) { print $2 }') ignored=
    [[ -n $names ]] || exit 0
elif $run_ignored; then
    ignored=
else
    names=$(grep -vxF -e "$ignored" <<<"$names")
fi

queue=${shared_queue:-$(mktemp -d)} || exit
[[ -n $shared_queue ]] || trap 'rm -rf "$queue"' EXIT
reasons $ignored >>"$queue/ignored"

# A job is a script that restores what Cargo set up for this binary, and runs the test that its argument names.
job=$queue/${binary##*/}
{
    export -p | grep -v '^declare -x \(TMPDIR\|WEFT_TEST_RUN\)='
    printf 'cd %q && exec %q --exact "$1" --include-ignored --nocapture\n' "$PWD" "$binary"
} >"$job"
for name in $names; do echo "${job##*/} $name $limit"; done >>"$queue/tests"

[[ -n $shared_queue ]] || "${BASH_SOURCE[0]%/*}/queue.sh" "$queue" "${queue_flags[@]}"
