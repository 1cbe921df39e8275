# All secrets must exist in the namespace of the release. The chart creates none.

image:
  # Required. Build the image with the Dockerfile of Ticketlock, and push it to your registry.
  repository: ""
  # Default: the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets for the registry.
  pullSecrets: []

# Required: the certificate of the servers, in a secret with the keys tls.crt and tls.key. Servers load a renewed one without a restart.
# If the secret also has the authority in ca.crt, commands in the pods trust it. The certificate must be valid for these names:
#   with a volume:                     NAME.NAMESPACE.svc.cluster.local
#   with a database, `fixedAddresses`: that name, NAME-0.NAMESPACE.svc.cluster.local, NAME-1.NAMESPACE.svc.cluster.local and so on
#   with a database otherwise:         *.NAME.NAMESPACE.svc.cluster.local
tls:
  secret: ""

# Required: the file with tokens and rules (docs/reference/access.md). Servers load a changed one without a restart.
access:
  secret: ""
  key: access.toml

# Allows servers without `tls` or `access`. Everybody who can reach them can then take and release all locks.
insecure: false

# Number of servers. More than one need `database.url`: one of them is active, and the others are standbys.
replicas: 1

# Keeps the locks if there is no database. The volume remains after `helm uninstall`. Kubernetes refuses later changes of its size and class.
volume:
  size: 1Gi
  # Default: the default class of the cluster. Use block storage, not a network file system.
  storageClass: ""
  # Runs the pod without opening the store or serving clients, so that you can restore a backup (docs/operate/kubernetes-maintenance.md).
  restoring: false

# An existing PostgreSQL or etcd. Servers read these secrets when they start, so run `kubectl rollout restart` after a change.
# To add or remove `url` in an existing release, follow docs/operate/kubernetes-maintenance.md.
database:
  # postgres://USER@HOST/DATABASE or etcd://USER@HOST:PORT,HOST:PORT, with the parameters in docs/reference/stores.md, but without a password.
  url: ""
  password:
    secret: ""
    key: password
  # The authority that has signed the certificate of the database. Connections then require TLS, unless the URL has another `sslmode`.
  ca:
    secret: ""
    key: ca.crt
  # Only for PostgreSQL: a secret with the keys tls.crt and tls.key.
  clientCertificate:
    secret: ""

# Recommended with a database: gives each pod a service of its own. Otherwise, a new pod has a new address, and clients can lose their locks
# while DNS caches return the previous one. This changes the servers' names; see docs/operate/kubernetes-maintenance.md before you switch.
fixedAddresses: false

# Further options of `ticketlock serve`, for example:
#   ttl-max: 1h
#   log-format: json
#   monitored-jobs: jobs/nightly,jobs/backup
#   overdue-after: jobs/weekly=8d
#   tls-client-ca: /etc/ticketlock/tls/ca.crt   # requires client certificates, signed by ca.crt in `tls.secret`
settings: {}

# Further environment variables, in the format of Kubernetes. An entry replaces a variable of the chart that has the same name.
env: []

# With a database, a new server counts as ready after this time. Updates and evictions stop the next server only then. Without
# `fixedAddresses`, it must cover the time for which DNS caches can return the previous address of a pod.
readyAfterSeconds: 30

# For the Prometheus Operator. The job is called NAMESPACE/NAME. `labels` must match the selectors of your Prometheus.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
# The alerts of grafana/alerts.yml, for the servers of this release. They need `serviceMonitor`.
prometheusRule:
  enabled: false
  labels: {}
# A ConfigMap for the sidecar of Grafana. The dashboard shows all releases, so enable it in only one of them.
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"

# NAME, the name of all objects. Default: RELEASE-ticketlock, or RELEASE if that contains "ticketlock".
fullnameOverride: ""
clusterDomain: cluster.local

# The following values are passed to the pods as they are.
resources:
  requests:
    cpu: 100m
    memory: 128Mi
# If your cluster assigns the ids, as OpenShift does, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# Default: the servers of a release prefer different nodes.
affinity: {}
