{{- /* For a single server, a budget would either allow everything or block the maintenance of its node. */ -}}
{{- if gt (int .Values.replicas) 1 -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "ticketlock.metadata" (list . dict) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "ticketlock.selector" . | nindent 6 }}
{{- end }}
