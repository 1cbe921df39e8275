{{- if .Values.dashboard.enabled -}}
{{- $dashboard := .Files.Get "files/dashboard.json" -}}
{{- $_ := required "files/dashboard.json has no panels" (fromJson $dashboard).panels -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "ticketlock.metadata" (list . .Values.dashboard.labels) | nindent 2 }}
data:
  ticketlock.json: {{ toJson $dashboard }}
{{- end }}
