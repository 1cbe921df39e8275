{{/* Translates the values into the configuration of a server, and checks what values.schema.json cannot explain. */}}

{{/* Fails with all problems at once. No message quotes the URL, because it can contain a password. */}}
{{- define "ticketlock.check" -}}
{{- $problems := list -}}
{{- $database := .Values.database -}}
{{- if not .Values.image.repository -}}
  {{- $problems = append $problems "image.repository is required: build the image from the Ticketlock Dockerfile and push it to your registry" -}}
{{- end -}}
{{- if not (or .Values.insecure (and .Values.tls.secret .Values.access.secret)) -}}
  {{- $problems = append $problems "tls.secret and access.secret are both required: set them to the Secrets that contain the TLS certificate and the access file, or set insecure=true if you trust everyone on the cluster network" -}}
{{- end -}}
{{- if not $database.url -}}
  {{- if or (gt (int .Values.replicas) 1) $database.password.secret $database.ca.secret $database.clientCertificate.secret -}}
    {{- $problems = append $problems "database.url is required when replicas is greater than 1 or a database Secret is set" -}}
  {{- end -}}
{{- else if not (regexMatch `^(postgres|postgresql|etcd)://\S+$` $database.url) -}}
  {{- $problems = append $problems "database.url must start with postgres:// or etcd:// and contain no spaces" -}}
{{- else if regexMatch `://.*:.*@|[?&]password=` $database.url -}}
  {{- $problems = append $problems "database.url must not contain a password, because the URL is visible in the pod spec: use database.password.secret" -}}
{{- end -}}
{{- if and $database.url .Values.volume.restoring -}}
  {{- $problems = append $problems "volume.restoring cannot be combined with database.url: to restore into a database, run `ticketlock restore` outside the pods" -}}
{{- end -}}
{{- range $option := splitList " " "listen http advertise admin-socket store tls-cert tls-key access insecure" -}}
  {{- if hasKey ($.Values.settings | default dict) $option -}}
    {{- $problems = append $problems (printf "settings.%s is not allowed because the chart derives this option from other values" $option) -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.prometheusRule.enabled (not .Values.serviceMonitor.enabled) -}}
  {{- $problems = append $problems "prometheusRule.enabled requires serviceMonitor.enabled because the alerts select its scrape job" -}}
{{- end -}}
{{- /* Kubernetes appends 11 characters to the name for a label of the pods. Truncated names of two releases could be equal. */ -}}
{{- if not (regexMatch `^[a-z][-a-z0-9]{0,51}$` (include "ticketlock.name" .)) -}}
  {{- $problems = append $problems (printf "the name %q must start with a letter, contain only lowercase letters, digits and hyphens, and be at most 52 characters long: set fullnameOverride" (include "ticketlock.name" .)) -}}
{{- end -}}
{{- if $problems -}}
  {{- fail (printf "\n- %s" (join "\n- " $problems)) -}}
{{- end -}}
{{- end -}}

{{/* The StatefulSet that an upgrade changes, as JSON. It is empty at an installation, and without a cluster, as in `helm template`. */}}
{{- define "ticketlock.installed" -}}
{{- if .Release.IsUpgrade -}}
  {{- lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ticketlock.name" .) | toJson -}}
{{- else -}}
  {}
{{- end -}}
{{- end -}}

{{/* Refuses an upgrade from a volume to a database, or back. Kubernetes would only do so after Helm has changed other objects. */}}
{{- define "ticketlock.checkStore" -}}
{{- $name := include "ticketlock.name" . -}}
{{- with include "ticketlock.installed" . | fromJson -}}
  {{- $hadVolume := not (empty .spec.volumeClaimTemplates) -}}
  {{- $hasVolume := empty $.Values.database.url -}}
  {{- if ne $hadVolume $hasVolume -}}
    {{- fail (printf "\n- an upgrade cannot add or remove database.url: keep the current value, or take a backup and run `kubectl delete statefulset,service %s --namespace %s` first, as described in docs/operate/kubernetes-maintenance.md" $name $.Release.Namespace) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The minimum time until a pod on a database is ready. Without a service for each pod, it has to outlast DNS caches. */}}
{{- define "ticketlock.readyAfterSeconds" -}}
{{- if kindIs "invalid" .Values.readyAfterSeconds -}}
  {{ if include "ticketlock.hasPodServices" . }}0{{ else }}30{{ end }}
{{- else -}}
  {{ int .Values.readyAfterSeconds }}
{{- end -}}
{{- end -}}

{{/* Takes `resources`, and lowers each default request to a smaller limit, because Kubernetes would reject the pod. */}}
{{- define "ticketlock.resources" -}}
{{- $resources := deepCopy . -}}
{{- range $name, $default := dict "cpu" "100m" "memory" "768Mi" -}}
  {{- $limit := get ($resources.limits | default dict) $name -}}
  {{- $request := get ($resources.requests | default dict) $name | toString -}}
  {{- if and $limit (eq $request $default) -}}
    {{- if lt (include "ticketlock.quantity" $limit | float64) (include "ticketlock.quantity" $default | float64) -}}
      {{- $_ := set $resources.requests $name $limit -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $resources -}}
{{- end -}}

{{/* Converts a Kubernetes quantity, such as 128Mi, to a number. */}}
{{- define "ticketlock.quantity" -}}
{{- $decimal := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 -}}
{{- $binary := dict "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- mulf (trimSuffix $unit (toString .)) (get (merge $decimal $binary) $unit | default 1e15) -}}
{{- end -}}

{{/* The variables of a server, as a list in YAML. */}}
{{- define "ticketlock.env" -}}
{{- $entries := list (dict "name" "POD_NAME" "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.name"))) -}}
{{- /* For commands that operators run with `kubectl exec`. */ -}}
{{- $entries = append $entries (dict "name" "TICKETLOCK_ENDPOINT" "value" (include "ticketlock.urlInPod" .)) -}}
{{- if .Values.tls.secret -}}
  {{- /* Unlike TICKETLOCK_CA, this variable may name a missing file, as it does for a secret without that key. */ -}}
  {{- $entries = append $entries (dict "name" "TICKETLOCK_EXTRA_CA" "value" "/etc/ticketlock/tls/ca.crt") -}}
{{- end -}}
{{- if .Values.volume.restoring -}}
  {{- /* `ticketlock restore` would otherwise warn that the image's variable names another store. */ -}}
  {{- $entries = append $entries (dict "name" "TICKETLOCK_STORE" "value" (include "ticketlock.store" .)) -}}
{{- end -}}
{{- if .Values.database.url -}}
  {{- /*
  After each exit, Kubernetes would pause longer, up to five minutes. It starts again with a short pause if the container has run for ten
  minutes. This is a variable rather than an argument, so that `env` and `settings` can override it.
  */ -}}
  {{- $entries = append $entries (dict "name" "TICKETLOCK_WAIT_FOR_STORE" "value" "15m") -}}
{{- end -}}
{{- include "ticketlock.uniqueVariables" (concat $entries (.Values.env | default list)) -}}
{{- end -}}

{{/*
Takes a list of variables, and keeps the last entry of each name, which is the one that Kubernetes would use. Helm 4 refuses a name that
occurs twice. POD_NAME stays first, because a variable can only refer to earlier ones.
*/}}
{{- define "ticketlock.uniqueVariables" -}}
{{- $names := list -}}
{{- $byName := dict -}}
{{- range . -}}
  {{- $names = append (without $names .name) .name -}}
  {{- $_ := set $byName .name . -}}
{{- end -}}
{{- range prepend (without $names "POD_NAME") "POD_NAME" }}
- {{ get $byName . | toJson }}
{{- end -}}
{{- end -}}

{{/* The value of --store. The root of a volume can belong to another user, so the server creates its own directory there. */}}
{{- define "ticketlock.store" -}}
{{- $database := .Values.database -}}
{{- $files := list -}}
{{- if $database.password.secret -}}
  {{- $files = append $files "password_file=/etc/ticketlock/database-password/password" -}}
{{- end -}}
{{- if $database.ca.secret -}}
  {{- $parameter := ternary "ca_file" "sslrootcert" (hasPrefix "etcd:" $database.url) -}}
  {{- $files = append $files (printf "%s=/etc/ticketlock/database-ca/ca.crt" $parameter) -}}
{{- end -}}
{{- if $database.clientCertificate.secret -}}
  {{- $parameters := ternary "cert_file=%s&key_file=%s" "sslcert=%s&sslkey=%s" (hasPrefix "etcd:" $database.url) -}}
  {{- $files = append $files (printf $parameters "/etc/ticketlock/database-client/tls.crt" "/etc/ticketlock/database-client/tls.key") -}}
{{- end -}}
{{- $database.url | default "file:/data/store" -}}
{{- if $files }}{{ ternary "&" "?" (contains "?" $database.url) }}{{ join "&" $files }}{{ end -}}
{{- end -}}

{{/* Quotes an argument. Kubernetes would replace $(NAME) with a variable, and replaces $$ with $. */}}
{{- define "ticketlock.argument" -}}
{{ replace "$" "$$" . | toJson }}
{{- end -}}

{{/* The secrets, by the name of their directory in /etc/ticketlock. `file` is the name that the server expects for `key`. */}}
{{- define "ticketlock.secrets" -}}
{{- $all := dict
  "tls" .Values.tls
  "access" (merge (dict "file" "access.toml") .Values.access)
  "database-password" (merge (dict "file" "password") .Values.database.password)
  "database-ca" (merge (dict "file" "ca.crt") .Values.database.ca)
  "database-client" .Values.database.clientCertificate -}}
{{- range $name, $source := $all }}{{ if not $source.secret }}{{ $_ := unset $all $name }}{{ end }}{{ end -}}
{{- toJson $all -}}
{{- end -}}
