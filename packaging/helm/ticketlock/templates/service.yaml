apiVersion: v1
kind: Service
metadata: {{- include "ticketlock.metadata" (list . dict) | nindent 2 }}
spec:
  {{- /* A server with a volume gets a fixed address instead, so that DNS caches do not prolong its restarts. */}}
  {{- if .Values.database.url }}
  # Gives each server a name. Clients find the active one themselves.
  clusterIP: None
  {{- end }}
  # A server can be active before its pod is ready.
  publishNotReadyAddresses: true
  selector: {{- include "ticketlock.selector" . | nindent 4 }}
  ports:
    - {name: api, port: 8476, targetPort: api}
    - {name: monitoring, port: 8477, targetPort: monitoring}
