{{/* Translates the values into the configuration of a server, and checks what values.schema.json cannot explain. */}}

{{/* Fails with all problems at once. No message quotes the URL, because it can contain a password. */}}
{{- define "ticketlock.check" -}}
{{- $problems := list -}}
{{- $database := .Values.database -}}
{{- if not .Values.image.repository -}}
  {{- $problems = append $problems "image.repository is required: build the image with the Dockerfile of Ticketlock, and push it to your registry" -}}
{{- end -}}
{{- if not (or .Values.insecure (and .Values.tls.secret .Values.access.secret)) -}}
  {{- $problems = append $problems "tls.secret and access.secret are both required: name the secrets with the certificate and the access file, or set insecure=true if you trust everybody in the network of the cluster" -}}
{{- end -}}
{{- if not $database.url -}}
  {{- if or (gt (int .Values.replicas) 1) $database.password.secret $database.ca.secret $database.clientCertificate.secret -}}
    {{- $problems = append $problems "database.url is required for replicas above 1, and for the secrets in database" -}}
  {{- end -}}
{{- else if not (regexMatch `^(postgres|postgresql|etcd)://\S+$` $database.url) -}}
  {{- $problems = append $problems "database.url must start with postgres:// or etcd://, and contain no spaces" -}}
{{- else if regexMatch `://.*:.*@|[?&]password=` $database.url -}}
  {{- $problems = append $problems "database.url must not contain a password, because it is visible in the pod: use database.password.secret" -}}
{{- else if and (hasPrefix "etcd:" $database.url) $database.clientCertificate.secret -}}
  {{- $problems = append $problems "database.clientCertificate is not supported with etcd: use a user in database.url, and database.password" -}}
{{- end -}}
{{- range $option := splitList " " "listen http advertise admin-socket store tls-cert tls-key access insecure" -}}
  {{- if hasKey ($.Values.settings | default dict) $option -}}
    {{- $problems = append $problems (printf "settings.%s is not allowed, because the chart derives this option from the other values" $option) -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.prometheusRule.enabled (not .Values.serviceMonitor.enabled) -}}
  {{- $problems = append $problems "prometheusRule.enabled needs serviceMonitor.enabled, because the alerts select its job" -}}
{{- end -}}
{{- /* Kubernetes appends 11 characters to the name for a label of the pods. Truncated names of two releases could be equal. */ -}}
{{- if not (regexMatch `^[a-z][-a-z0-9]{0,51}$` (include "ticketlock.name" .)) -}}
  {{- $problems = append $problems (printf "the name %q must start with a letter, and have at most 52 characters and no dots: set fullnameOverride" (include "ticketlock.name" .)) -}}
{{- end -}}
{{- if $problems -}}
  {{- fail (printf "\n- %s" (join "\n- " $problems)) -}}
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
  {{- $files = append $files "sslcert=/etc/ticketlock/database-client/tls.crt&sslkey=/etc/ticketlock/database-client/tls.key" -}}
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
