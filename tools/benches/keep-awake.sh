#!/usr/bin/env bash
# keep-awake.sh COMMAND...: runs a benchmark while no CPU of this machine goes idle, as with the kernel option idle=poll.
#
# A busy hypervisor can take milliseconds to resume an idle virtual CPU, which hides the differences between services. The loops here
# have the lowest priority, and yield at once to any other thread.
set -euo pipefail
trap 'kill $(jobs -p)' EXIT
for cpu in $(python3 -c 'import os; print(*os.sched_getaffinity(0))'); do
  taskset --cpu-list "$cpu" chrt --idle 0 python3 -c $'import os\nwhile True: os.sched_yield()' &
done
"$@"
