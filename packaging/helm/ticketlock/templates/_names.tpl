{{/* Names, labels and addresses that several objects share. */}}

{{- define "ticketlock.name" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) -}}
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
