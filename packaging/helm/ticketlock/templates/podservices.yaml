{{- /* Gives each server on a database an address that outlasts its pod. These services lack the port for monitoring, so no pod is scraped twice. */ -}}
{{- if include "ticketlock.hasPodServices" . }}
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "ticketlock.name" $) . }}
{{- $metadata := include "ticketlock.metadata" (list $ dict) | fromYaml }}
---
apiVersion: v1
kind: Service
metadata: {{- set $metadata "name" $pod | toYaml | nindent 2 }}
spec:
  # A server can be active before its pod is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "ticketlock.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ toJson $pod }}
  ports:
    - {name: api, port: 8476, targetPort: api}
{{- end }}
{{- end }}
