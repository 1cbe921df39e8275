{{/* Names, labels and addresses that several objects share. */}}

{{- define "ticketlock.name" -}}
{{- /* The alias of a dependency replaces the name of the chart, and may contain capital letters and underscores. */ -}}
{{- $chart := lower .Chart.Name | replace "_" "-" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $chart) (contains $chart .Release.Name) -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end -}}

{{- define "ticketlock.selector" -}}
app.kubernetes.io/name: {{ toJson .Chart.Name }}
app.kubernetes.io/instance: {{ toJson .Release.Name }}
{{- end -}}

{{/* Takes a list of the root context and further labels. */}}
{{- define "ticketlock.metadata" -}}
{{- $root := first . -}}
{{- $labels := include "ticketlock.selector" $root | fromYaml -}}
{{- $_ := set $labels "app.kubernetes.io/version" $root.Chart.AppVersion -}}
{{- $_ := set $labels "app.kubernetes.io/managed-by" $root.Release.Service -}}
name: {{ include "ticketlock.name" $root | toJson }}
namespace: {{ toJson $root.Release.Namespace }}
labels: {{- merge $labels (last . | default dict) | toYaml | nindent 2 }}
{{- end -}}

{{/* The job in Prometheus. It includes the namespace, because releases in different namespaces can have the same name. */}}
{{- define "ticketlock.job" -}}
{{ .Release.Namespace }}/{{ include "ticketlock.name" . }}
{{- end -}}

{{- define "ticketlock.serviceHost" -}}
{{ include "ticketlock.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/*
Is not empty if each server on a database has its own service. Without a value for `fixedAddresses`, an upgrade keeps the installed
hostnames, because certificates and clients depend on them.
*/}}
{{- define "ticketlock.hasPodServices" -}}
{{- if not .Values.database.url -}}
{{- else if kindIs "bool" .Values.fixedAddresses -}}
  {{- if .Values.fixedAddresses }}true{{ end -}}
{{- else if not (include "ticketlock.advertisesPodNames" .) -}}
  true
{{- end -}}
{{- end -}}

{{/* Is not empty if an upgrade finds servers whose hostnames resolve to their pods. */}}
{{- define "ticketlock.advertisesPodNames" -}}
{{- $name := include "ticketlock.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $installed := include "ticketlock.installed" . | fromJson -}}
{{- if $installed -}}
  {{- $arguments := list -}}
  {{- range $installed.spec.template.spec.containers }}{{ $arguments = append $arguments .args }}{{ end -}}
  {{- if contains (printf "$(POD_NAME).%s.%s.svc." $name $namespace) (toJson $arguments) }}true{{ end -}}
{{- else if .Release.IsUpgrade -}}
  {{- /* An operator may have deleted only the StatefulSet, to change an immutable field. */ -}}
  {{- $isHeadless := lookup "v1" "Service" $namespace $name | dig "spec" "clusterIP" "" | eq "None" -}}
  {{- if and $isHeadless (not (lookup "v1" "Service" $namespace (printf "%s-0" $name))) }}true{{ end -}}
{{- end -}}
{{- end -}}

{{/* Is not empty if clients reach a server through the address of a service, instead of that of its pod. */}}
{{- define "ticketlock.isBehindService" -}}
{{- if or (not .Values.database.url) (include "ticketlock.hasPodServices" .) }}true{{ end -}}
{{- end -}}

{{/* The host name of one server. Takes a list of the root context and the name of the pod. */}}
{{- define "ticketlock.host" -}}
{{- $root := first . -}}
{{- if not $root.Values.database.url -}}
  {{ include "ticketlock.serviceHost" $root }}
{{- else if include "ticketlock.hasPodServices" $root -}}
  {{ last . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- else -}}
  {{ last . }}.{{ include "ticketlock.serviceHost" $root }}
{{- end -}}
{{- end -}}

{{- define "ticketlock.scheme" -}}
{{ if .Values.tls.secret }}https{{ else }}http{{ end }}
{{- end -}}

{{/* The URL of one server. Takes the same list. */}}
{{- define "ticketlock.url" -}}
{{ include "ticketlock.scheme" (first .) }}://{{ include "ticketlock.host" . }}:8476
{{- end -}}

{{/*
The URL for commands in a server's pod. They must not pass through a service, because kube-proxy changes their address, and the server only
offers its socket for operators to its own addresses. So `hostAliases` leads one name to the loopback address. All pods have the same
aliases, so that is the name of the shared service.
*/}}
{{- define "ticketlock.urlInPod" -}}
{{- if include "ticketlock.isBehindService" . -}}
  {{ include "ticketlock.scheme" . }}://{{ include "ticketlock.serviceHost" . }}:8476
{{- else -}}
  {{ include "ticketlock.url" (list . "$(POD_NAME)") }}
{{- end -}}
{{- end -}}

{{/* The names for which the certificate must be valid, separated by commas. */}}
{{- define "ticketlock.certifiedNames" -}}
{{- if include "ticketlock.isBehindService" . -}}
  {{- $names := list (include "ticketlock.serviceHost" .) -}}
  {{- range until (int .Values.replicas) -}}
    {{- $names = append $names (include "ticketlock.host" (list $ (printf "%s-%d" (include "ticketlock.name" $) .))) -}}
  {{- end -}}
  {{- uniq $names | join ", " -}}
{{- else -}}
  {{ include "ticketlock.host" (list . "*") }}
{{- end -}}
{{- end -}}

{{/* The value of TICKETLOCK_ENDPOINT for clients. A parent chart passes `.Subcharts.NAME`. */}}
{{- define "ticketlock.endpoint" -}}
{{- $urls := list -}}
{{- range until (int .Values.replicas) -}}
  {{- $urls = append $urls (include "ticketlock.url" (list $ (printf "%s-%d" (include "ticketlock.name" $) .))) -}}
{{- end -}}
{{- join "," $urls -}}
{{- end -}}
