# The GitHub Action. docs/guides/github.md shows how to use it.
#
# Before it releases the lock, the action ends the processes that the steps after it have left behind. It also does that if the runner's
# process dies, and if the lock is lost: see docs/reference/pipelines.md#lost-locks-on-github. This has limits:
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
description: Acquires a lock, holds it for the remaining steps, and releases it with the job's outcome.

inputs:
  audience:
    description: >-
      Authenticates with the job's own OIDC token, for this audience, instead of a stored secret. Use the `audience` in the server's access
      file. The job needs the `id-token: write` permission.
  invitation:
    description: An invitation from `ticketlock invite`, used instead of `endpoint`, `token` and `ca`. Store it as a secret.
  endpoint:
    description: The server's URL, or a comma-separated list of URLs. Required unless `invitation` is set.
  token:
    description: The access token, if the server requires one and `audience` is not set. Store it as a secret.
  ca:
    description: The CA certificates to trust, as PEM text. Defaults to the runner's trusted CAs.
  key:
    description: The key to lock. Each job in a matrix needs its own key.
    required: true
  sequence:
    description: >-
      This deployment's sequence number. The job is skipped if a job with the same key and a higher number is waiting, is running or has
      succeeded. Use `commit` for the checkout's commit count, or `none` to disable ordering.
    default: none
  once:
    description: A job ID, such as the date, or `none`. The job is skipped if one with the same key and ID has already succeeded.
    default: none
  on-skip:
    description: >-
      What this step does if `sequence` or `once` skips the job. `fail` fails it, so that GitHub skips the remaining steps. `continue` lets
      it pass, and every step that needs the lock must then check the `acquired` output.
    default: fail
  wait:
    description: How long to wait for the lock before the step fails, such as 10m. By default, the step waits indefinitely.
  ttl:
    description: The lease TTL. The action renews the lease automatically. If the runner's host dies, the lock is released within this time.
    default: 30s
  pool-member:
    description: Set to `true` if the key is a pool. The job is assigned one of its members.
    default: "false"
  job-status:
    description: Do not set this input. The runner re-evaluates it when the job finishes, which gives the action the job's outcome.
    default: ${{ job.status }}

outputs:
  acquired:
    description: >-
      `true` if the job acquired the lock, and otherwise `false`. Check it in `failure()` and `always()` steps that need the lock, and with
      `on-skip: continue` in all steps that need it. It stays `true` after a loss, which sets the variable `TICKETLOCK_LOCK_LOST` instead.
  fencing-token:
    description: The fencing token, which is higher than that of every previous holder of the key.
  member:
    description: The name of the assigned pool member, if `pool-member` is `true`.

runs:
  using: node24
  main: generated/main.js
  post: generated/post.js
