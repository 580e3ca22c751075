#!/usr/bin/env bash
# Cargo starts every test binary through this script (.cargo/config.toml), which bounds and isolates the tests.
#
# Each integration test runs in a process and a temporary directory of its own. Threads would not do: a process that one
# test spawns inherits the files that another has open on a mount, and closing them blocks while that mount is stopped.
# A test that exceeds WEFT_TEST_TIMEOUT_S fails with its nodes' logs; its processes and mounts are always removed.
set -uo pipefail
binary=$1
shift
# `cargo run`, doctests, benchmarks and nextest need none of this.
[[ $binary == */deps/* && -z ${NEXTEST-} && ! " $* " =~ \ (--bench|--list|--help|-h)\  ]] || exec "$binary" "$@"

if [[ $binary == */debug/deps/* ]]; then
    # The quick tier keeps data in memory, so that its duration does not depend on the disk.
    limit=${WEFT_TEST_TIMEOUT_S:-360} parallel=${RUST_TEST_THREADS:-1} in_memory=true
else
    limit=${WEFT_TEST_TIMEOUT_S:-7200} parallel=1 in_memory=false
fi

# Unit tests share a process, and so do all tests before bash 5.1. The harness names one that has run for a minute.
if [[ ${binary##*/} == weft* ]] || ((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1] < 501)); then
    [[ ${binary##*/} == weft* ]] || limit=$((limit * 10))
    exec timeout --foreground --verbose --kill-after 10 "$limit" "$binary" "$@"
fi

flags=(--nocapture) live=false
for arg; do
    case $arg in
    --ignored | --include-ignored) flags+=("$arg") ;;
    --nocapture | --no-capture) live=true parallel=1 ;;
    --test-threads=*) parallel=${arg#*=} ;;
    esac
done
names=$("$binary" "$@" --list | sed -n 's/: test$//p') || exit
WEFT_TEST_RUN=$(mktemp -d -t weft-XXXXXX) || exit
export WEFT_TEST_RUN
# Some tests act as other users.
chmod 755 "$WEFT_TEST_RUN"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$WEFT_TEST_RUN"' EXIT

# Ends a test's process group, and removes its mounts of a type. Forcing the unmount aborts calls that hang in a mount.
abort() {
    local group=$1 dir=$2 type=$3 point
    kill -KILL -- "-$group" 2>/dev/null
    for point in $(awk -v dir="$dir/" -v type="^$type" 'index($2 "/", dir) == 1 && $3 ~ type { print $2 }' /proc/self/mounts | sort -r); do
        umount --force --lazy --no-canonicalize "$point" 2>/dev/null
    done
}

clean_up() {
    abort "$1" "$2" ""
    rm -rf --one-file-system "$2"
}

run_test() {
    local name=$1 dir=$WEFT_TEST_RUN/$2 began=$SECONDS verdict=FAILED
    mkdir -m 1777 "$dir"
    # Without the right to mount, the directory stays on disk.
    if $in_memory; then mount -t tmpfs -o size=8g weft-test "$dir" 2>/dev/null; fi
    # Opening /dev/stderr would give a log file a second offset, and the two writers would overwrite each other.
    if $live; then exec 3>&2; else exec 3>>"$dir.out"; fi
    # A background job starts with SIGINT ignored, which some tests send.
    TMPDIR=$dir setsid env --default-signal "$binary" --exact "$name" "${flags[@]}" </dev/null >&3 2>&3 3>&- &
    local test=$!
    sleep "$limit" >/dev/null 2>&1 3>&- &
    local timer=$! first
    trap 'kill "$timer"; clean_up "$test" "$dir"; exit 1' TERM
    wait -n -p first "$test" "$timer" && verdict=ok
    if [[ $first == "$timer" ]]; then
        verdict=FAILED
        echo "timed out after $limit s" >&3
        # Looking into a mount that hangs would hang too.
        abort "$test" "$dir" fuse
        find "$dir" -maxdepth 3 -name data -prune -o \( -name log -o -name '*.log' \) -print0 |
            timeout 10 xargs -0 -r tail -v -n 40 >&3 2>&3
    fi
    kill "$timer" 2>/dev/null
    clean_up "$test" "$dir"
    if [[ $verdict == ok ]] && grep -qs '^test result: ok. 0 passed' "$dir.out"; then verdict=ignored; fi
    echo "test $name ... $verdict ($((SECONDS - began)) s)"
    echo "$verdict" >>"$WEFT_TEST_RUN/verdicts"
    if [[ $verdict == FAILED ]]; then
        { echo "---- $name ----"; cat "$dir.out" 2>/dev/null; } >"$dir.failure"
    fi
}

number=0
: >"$WEFT_TEST_RUN/verdicts"
for name in $names; do
    if ((number++ >= parallel)); then wait -n; fi
    run_test "$name" "$number" &
done
wait
cat "$WEFT_TEST_RUN"/*.failure 2>/dev/null
passed=$(grep -c ok "$WEFT_TEST_RUN/verdicts") ignored=$(grep -c ignored "$WEFT_TEST_RUN/verdicts")
failed=$((number - passed - ignored))
((failed == 0)) && result=ok || result=FAILED
printf '\ntest result: %s. %d passed; %d failed; %d ignored; 0 measured; 0 filtered out; finished in %ds\n\n' \
    "$result" "$passed" "$failed" "$ignored" "$SECONDS"
((failed == 0))
