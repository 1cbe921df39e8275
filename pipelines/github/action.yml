# The GitHub Action. docs/guides/github.md shows how to use it.
#
# Before it releases the lock, the action ends the processes that the steps after it have left behind. It also does that if the runner's
# process dies. This has limits:
#
# - It does not find processes that run under `sudo`, in another container, or on another host. It never ends those for which a step has
#   changed RUNNER_TRACKING_ID.
# - If the job's `env` changes RUNNER_TRACKING_ID, the action only ends processes after a failure or cancellation, and spares those that
#   were started with `&`, `nohup`, `setsid` or `</dev/null`. The same holds for a process in the workspace that has cleared its
#   environment or set its title.
# - Outside of Linux, it finds no processes. After a failure or cancellation, it therefore does not release the lock, but lets the lease
#   run out.
# - In a container or outside of Linux, it does not notice if the runner's process dies, and keeps renewing the lock. You then have to
#   free it: see docs/reference/pipelines.md#freeing-the-lock-of-a-cancelled-pipeline.
name: Ticketlock
description: Waits for a lock, holds it for the following steps, and releases it with the result of the job.

inputs:
  invitation:
    description: The line of `ticketlock invite`, which replaces `endpoint`, `token` and `ca`. Store it as a secret.
  endpoint:
    description: The URL of the server, or several URLs separated by commas. Required without an invitation.
  token:
    description: The access token, if the server requires one. Store it as a secret.
  ca:
    description: The certificates to trust, as PEM text. By default, those of the runner.
  key:
    description: The name of the lock. Each job of a matrix needs its own.
    required: true
  sequence:
    description: >-
      The number of this deployment, which is skipped if a higher one waits, runs or has succeeded. `commit` counts the commits of the
      checkout, and `none` compares no numbers.
    default: none
  once:
    description: An id, such as the date. The job is skipped if it has already succeeded with this key and id.
  wait:
    description: The longest time to wait for the lock, such as 10m. After that, the step fails. By default, there is no limit.
  ttl:
    description: The length of the lease, which the action renews. If the runner's machine dies, the lock ends after at most this time.
    default: 30s
  pool-member:
    description: With `true`, the key names a pool, and the job gets one of its members.
    default: "false"
  job-status:
    description: Do not set this. The runner evaluates it again at the end of the job, which tells the action the result.
    default: ${{ job.status }}

outputs:
  acquired:
    description: "`true` if the job has the lock, and `false` if it is skipped. Each step that needs the lock has to check this."
  fencing-token:
    description: A number that is higher than that of all earlier holders of the key.
  member:
    description: With `pool-member`, the name of the member.

runs:
  using: node24
  main: generated/main.js
  post: generated/post.js
