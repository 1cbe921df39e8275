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

{{/* The URL of one server. Takes a list of the root context and the name of the pod. */}}
{{- define "ticketlock.url" -}}
{{- $root := first . -}}
{{ if $root.Values.tls.secret }}https{{ else }}http{{ end }}://
{{- if $root.Values.database.url }}{{ last . }}.{{ end }}{{ include "ticketlock.serviceHost" $root }}:8476
{{- end -}}

{{/* The value of TICKETLOCK_ENDPOINT for clients. A parent chart passes `.Subcharts.NAME`. */}}
{{- define "ticketlock.endpoint" -}}
{{- $urls := list -}}
{{- range until (int .Values.replicas) -}}
  {{- $urls = append $urls (include "ticketlock.url" (list $ (printf "%s-%d" (include "ticketlock.name" $) .))) -}}
{{- end -}}
{{- join "," $urls -}}
{{- end -}}
