#!/bin/sh
# Cargo's runner for test binaries: runs one, and prints the CPU time that it and its child processes have used.

"$@"
status=$?

# Fields 16 and 17 are the user and system time of the children that have ended, in hundredths of a second.
ticks=$(($(cut -d " " -f 16,17 "/proc/$$/stat" | tr " " +)))
echo "CPU time of ${1##*/}: $((ticks / 100)).$((ticks / 10 % 10)) s"
exit "$status"
