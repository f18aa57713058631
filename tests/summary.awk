# Sums up the output of `cargo test` and cargo-nextest: seconds and counts of each test binary, and the name of each
# test that failed or skipped, with the start of its panic. The input after `in_skips=1` holds the lines of
# tests/support/src/skip.rs. With cargo-nextest, it first lists the `slowest` tests.

function add(binary, time, good, bad) {
  if (good + bad == 0) return
  if (!(binary in seconds)) order[++binaries] = binary
  seconds[binary] += time; ran[binary] += good + bad; passed += good; wrong += bad
}

function fail(binary, name) {
  notes[++count] = "FAILED " binary ": " name; has_failed[name]; failure[count] = name
}

# The harness has counted a test that skipped as passed.
in_skips {
  notes[++count] = $0
  if (!($2 in has_skipped) && !($2 in has_failed)) { has_skipped[$2]; skipped++; passed-- }
  next
}

# A test runs in a thread of its name. The message ends with a note or a backtrace.
/^ *(note: run with|stack backtrace:|failures:|---- )/ { panic_lines = 0 }
/^ *thread '[^']*' .*panicked at / { split($0, quoted, "'"); panicked = quoted[2]; panic_lines = (panicked in panic) ? 0 : 12 }
panic_lines > 0 { panic[panicked] = panic[panicked] substr($0, 1, 300) "\n"; panic_lines-- }

# cargo-nextest: "  PASS [  0.1s] (1/2) BINARY TEST". It repeats the failures after its summary.
FNR == 1 { repeats = 0 }
/^ +Summary \[/ { repeats = 1 }
/^warning: .* not run/ { notes[++count] = $0 }
repeats { next }
/^ *[A-Z][-A-Z +]* \[ *[0-9.]+s\] / {
  time = $0; sub(/^[^[]*\[ */, "", time); sub(/s\].*/, "", time)
  good = ($1 == "PASS" || $1 == "LEAK" || $1 == "SLOW")
  add($(NF - 1), time, good, !good)
  times[$(NF - 1) " " $NF] = time + 0
  if (!good) fail($(NF - 1), $NF)
  next
}

# cargo: "     Running unittests src/lib.rs (target/debug/build/x/0/out/x-0)", which each crate has, "   Doc-tests x"
/^ +Running unittests .*\(.*\)$/ {
  path = $3; sub(/.*\//, ""); sub(/-[0-9a-f]+\)$/, ""); current = $0 " " path; next
}
/^ +Running .*\(.*\)$/ { current = $2; next }
/^ +Doc-tests / { current = "doc tests of " $2; next }
/^test .* \.\.\. FAILED$/ { sub(/^test /, ""); sub(/ \.\.\. FAILED$/, ""); fail(current, $0); next }
/^test .* \.\.\. ignored, needs / { sub(/^test /, "SKIPPED "); sub(/ \.\.\. ignored,/, ""); notes[++count] = $0; skipped++; next }
/^test result: / { add(current, $NF + 0, $4, $6); next }
# A binary that did not come to its result.
/^error: test failed, to rerun pass / || /^  *process didn.t exit successfully/ { notes[++count] = $0 }

END {
  for (i = 1; i <= slowest; i++) {
    longest = ""
    for (name in times) if (longest == "" || times[name] > times[longest]) longest = name
    if (longest == "") break
    printf "%9.1f s  %s\n", times[longest], longest
    delete times[longest]
  }
  for (i = 1; i <= binaries; i++) printf "%9.1f s %5d tests  %s\n", seconds[order[i]], ran[order[i]], order[i]
  printf "%d passed, %d failed, %d skipped\n", passed, wrong, skipped
  for (i = 1; i <= count; i++) printf "%s\n%s", notes[i], (i in failure) ? panic[failure[i]] : ""
}
