#!/usr/bin/env bash
# Wraps rustc for the crates of this workspace, and builds test harnesses without optimisation. A harness compiles its crate a
# second time, and optimising that copy takes longer than its tests run. The libraries and the binary stay optimised.
# It must be bash: dash drops variables such as CARGO_BIN_EXE_weft-sim from the environment.
case " $* " in
*" --test "*) exec "$@" -C opt-level=0 ;;
# Tests start the command thousands of times, and a position-independent one relocates 350,000 addresses at each start.
*" --crate-name weft "*" --crate-type bin "*"/debug/build/"*) exec "$@" -C relocation-model=static ;;
*) exec "$@" ;;
esac
