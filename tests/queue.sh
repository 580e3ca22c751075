#!/usr/bin/env bash
# Runs the tests that tests/runner.sh put into a queue, and bounds and isolates them.
#
#   tests/queue.sh QUEUE [--test-threads=N] [--nocapture] [--in-memory]
#
# Each test runs in a process and a temporary directory of its own. Threads would not do: a process that one test spawns
# inherits the files that another has open on a mount, and closing them blocks while that mount is stopped. A test that
# exceeds its time limit fails with its nodes' logs; its processes and mounts are always removed.
set -uo pipefail
queue=$(realpath "$1")
shift

parallel=1 live=false in_memory=false
for arg; do
    case $arg in
    --nocapture | --no-capture) live=true parallel=1 ;;
    --test-threads=*) parallel=${arg#*=} ;;
    --in-memory) in_memory=true ;;
    esac
done

# Data in memory makes the duration independent of the disk. Root mounts a tmpfs for each test. Other users have
# /dev/shm, unless it is too small or forbids programs, as in most containers.
shm_is_usable() {
    [[ -w /dev/shm ]] && (($(df --output=avail -BG /dev/shm | tail -n 1 | tr -dc 0-9) >= 6)) &&
        ! grep -q '^[^ ]* /dev/shm .*noexec' /proc/self/mounts
}
if $in_memory && ((EUID != 0)) && [[ -z ${TMPDIR-} ]] && shm_is_usable; then export TMPDIR=/dev/shm; fi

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
    # Tests leave read-only directories, which only root can empty.
    ((EUID == 0)) || chmod -R u+rwX "$2" 2>/dev/null
    rm -rf --one-file-system "$2"
}

run_test() {
    local job=$1 name=$2 limit=$3 dir=$WEFT_TEST_RUN/$4 began=$SECONDS verdict=ok
    mkdir -m 1777 "$dir"
    # Without the right to mount, the directory stays where it is.
    if $in_memory; then mount -t tmpfs -o size=8g weft-test "$dir" 2>/dev/null; fi
    # Opening /dev/stderr would give a log file a second offset, and the two writers would overwrite each other.
    if $live; then exec 3>&2; else exec 3>>"$dir.out"; fi

    # A background job starts with SIGINT ignored, which some tests send.
    TMPDIR=$dir setsid env --default-signal bash "$queue/$job" "$name" </dev/null >&3 2>&3 3>&- &
    local test=$!
    trap 'clean_up "$test" "$dir"; exit 1' TERM
    # Ends with the test, or fails at the limit.
    timeout "$limit" tail --pid "$test" --sleep-interval 0.05 -f /dev/null 3>&- &

    if wait $!; then
        wait "$test" || verdict=FAILED
    else
        verdict=FAILED
        echo "timed out after $limit s" >&3
        # Looking into a mount that hangs would hang too.
        abort "$test" "$dir" fuse
        find "$dir" -maxdepth 3 -name data -prune -o \( -name log -o -name '*.log' \) -print0 |
            timeout 10 xargs -0 -r tail -v -n 40 >&3 2>&3
    fi
    clean_up "$test" "$dir"

    echo "test $name ... $verdict ($((SECONDS - began)) s)"
    echo "$verdict" >>"$WEFT_TEST_RUN/verdicts"
    if [[ $verdict == FAILED ]]; then
        { echo "---- $name ----"; $live || cat "$dir.out"; } >"$dir.failure"
    fi
}

cat "$queue/ignored"
number=0
: >"$WEFT_TEST_RUN/verdicts"
while read -r job name limit; do
    if ((number++ >= parallel)); then wait -n; fi
    run_test "$job" "$name" "$limit" "$number" &
done <"$queue/tests"
wait

cat "$WEFT_TEST_RUN"/*.failure 2>/dev/null
passed=$(grep -c ok "$WEFT_TEST_RUN/verdicts") ignored=$(wc -l <"$queue/ignored")
failed=$((number - passed))
((failed == 0)) && result=ok || result=FAILED
printf '\ntest result: %s. %d passed; %d failed; %d ignored; 0 measured; 0 filtered out; finished in %ds\n\n' \
    "$result" "$passed" "$failed" "$ignored" "$SECONDS"
((failed == 0))
