# The chart creates no Secrets. Every Secret referenced here must already exist in the release namespace.

image:
  # Required. Build the image from the repository's Dockerfile and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of image pull Secrets.
  pullSecrets: []

# Required. Secret containing the server TLS certificate (tls.crt and tls.key). Renewed certificates are reloaded without a restart.
# If the Secret also contains ca.crt, the CLI inside the pods trusts that CA. The certificate must cover these hostnames:
#   volume:                            NAME.NAMESPACE.svc.cluster.local
#   database (default):                the above, plus NAME-0.NAMESPACE.svc.cluster.local, NAME-1.NAMESPACE.svc.cluster.local, etc.
#   database without `fixedAddresses`: *.NAME.NAMESPACE.svc.cluster.local
tls:
  secret: ""

# Required. Secret containing the access file, which defines tokens and authorization rules (docs/reference/access.md).
# Changes are reloaded without a restart.
access:
  secret: ""
  key: access.toml

# Mount the cluster's CA (ca.crt) and a service account token (token) in /etc/ticketlock/kubernetes. The servers need them to fetch the keys
# that sign the tokens of your pods. This admits nobody: add an [[issuer]] to the access file (docs/operate/kubernetes.md).
fetchClusterKeys: false

# Allow running without `tls` or `access`. Anyone who can reach the servers can then acquire and release any lock.
insecure: false

# Number of servers. For high availability, run more than one (one active, the rest standbys), which requires `database.url`.
replicas: 1

# Persistent volume for the store, used when no database is configured. It is retained after `helm uninstall`.
# Kubernetes rejects changes to `size` and `storageClass` after installation.
volume:
  size: 1Gi
  # Defaults to the cluster's default StorageClass. Use block storage, not a network filesystem.
  storageClass: ""
  # Start the pod without opening the store or serving clients, so that you can restore a backup (docs/operate/kubernetes-maintenance.md).
  restoring: false

# External PostgreSQL database or etcd cluster. The servers reload these Secrets; see docs/operate/database-credentials.md to rotate them.
# To add or remove `url` in an existing release, follow docs/operate/kubernetes-maintenance.md.
database:
  # postgres://USER@HOST/DATABASE or etcd://USER@HOST:PORT,HOST:PORT. Omit the password. For parameters, see docs/reference/stores.md.
  # PostgreSQL connections default to sslmode=verify-full. For a database without TLS, append ?sslmode=disable.
  # By default, the servers compact the whole etcd cluster, which needs the root role if authentication is enabled.
  url: ""
  password:
    secret: ""
    key: password
  # CA for verifying the database's certificate, in place of the public CAs in the image. For etcd, setting it also enables TLS.
  ca:
    secret: ""
    key: ca.crt
  # Secret containing a client certificate for mutual TLS (tls.crt and tls.key).
  clientCertificate:
    secret: ""

# With a database, create a Service per pod so that each server has a stable IP address. Otherwise, a replacement pod gets a new address,
# and stale DNS records can cause clients to lose their locks. If unset, this is true for a new installation, and `helm upgrade` keeps the
# installed value. `helm template` and Argo CD cannot see the installed value and use true, so set it explicitly there.
# A change affects the server hostnames, so read docs/operate/kubernetes-maintenance.md before switching.
fixedAddresses: null

# Additional `ticketlock serve` options, for example:
#   ttl-max: 1h
#   log-format: json
#   monitored-jobs: jobs/nightly,jobs/backup
#   overdue-after: jobs/weekly=8d
#   tls-client-ca: /etc/ticketlock/tls/ca.crt   # mutual TLS: require client certificates signed by ca.crt in `tls.secret`
settings: {}

# Additional environment variables, in Kubernetes EnvVar format. They override the chart's variables of the same name.
env: []

# A database-backed pod is ready once it has caught up as a standby or become active, and has run for at least this long. Rolling updates
# and evictions wait for that before stopping the next server. If unset, it is 0 with `fixedAddresses` and 30 without, where it must be at
# least as long as DNS caches can return a pod's old address. A 0.13.0 image does not wait to catch up, so set it to 30 or more there.
readyAfterSeconds: null

# ServiceMonitor for the Prometheus Operator. The scrape job is named NAMESPACE/NAME. `labels` must match your Prometheus selectors.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
# PrometheusRule with the alerts from grafana/alerts.yml, scoped to this release. Requires `serviceMonitor`.
prometheusRule:
  enabled: false
  labels: {}
# Dashboard ConfigMap for the Grafana sidecar. The dashboard covers all releases, so enable it in only one.
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"

# Name of all resources (NAME above). Defaults to RELEASE-ticketlock, or to RELEASE if it already contains "ticketlock".
fullnameOverride: ""
clusterDomain: cluster.local

# The remaining values are passed through to the pods. If you set a limit below its default request, the request is lowered to match.
resources:
  requests:
    cpu: 100m
    # Each server, including a standby, keeps all locks and the job history in memory. A history at its default limits
    # needs about 620 MiB, and more with long keys or much metadata.
    memory: 768Mi
# If your cluster assigns UIDs and GIDs, as OpenShift does, set runAsUser, runAsGroup and fsGroup to null.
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
# By default, soft pod anti-affinity spreads a release's servers across nodes.
affinity: {}
