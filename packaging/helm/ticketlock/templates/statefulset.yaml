{{- include "ticketlock.check" . -}}
{{- include "ticketlock.checkStore" . -}}
{{- $secrets := include "ticketlock.secrets" . | fromJson -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "ticketlock.metadata" (list . dict) | nindent 2 }}
spec:
  serviceName: {{ include "ticketlock.name" . | toJson }}
  replicas: {{ int .Values.replicas }}
  # A server that cannot start must not keep the others from starting. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "ticketlock.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "ticketlock.selector" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # The variables for a service called ticketlock would look like settings.
      enableServiceLinks: false
      {{- if include "ticketlock.isBehindService" . }}
      # For commands that operators run in the pod.
      hostAliases:
        - {ip: 127.0.0.1, hostnames: [{{ include "ticketlock.serviceHost" . | toJson }}]}
      {{- end }}
      # The server exits within 10 s.
      terminationGracePeriodSeconds: 30
      {{- with .Values.podSecurityContext }}
      securityContext: {{ toJson . }}
      {{- end }}
      {{- range $field, $value := pick .Values "priorityClassName" "nodeSelector" "tolerations" "affinity" }}
      {{- if $value }}
      {{ $field }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      {{- if not .Values.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "ticketlock.selector" . | nindent 20 }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ toJson . }}
        {{- end }}
      {{- end }}
      containers:
        - name: ticketlock
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | toJson }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.volume.restoring }}
          # The image has no other program that could keep the pod running. This server leaves the volume alone, and no client can reach it.
          args: [serve, "--store=memory:", --sync=always, "--listen=127.0.0.1:0", "--http=:8477", --admin-socket=/tmp/restoring.sock]
          {{- else }}
          args:
            - serve
            - --listen=:8476
            - --http=:8477
            - --advertise={{ include "ticketlock.url" (list . "$(POD_NAME)") }}
            - --admin-socket=/tmp/admin.sock
            - {{ include "ticketlock.argument" (printf "--store=%s" (include "ticketlock.store" .)) }}
            {{- if .Values.tls.secret }}
            - --tls-cert=/etc/ticketlock/tls/tls.crt
            - --tls-key=/etc/ticketlock/tls/tls.key
            {{- end }}
            {{- if not (and .Values.tls.secret .Values.access.secret) }}
            - --insecure
            {{- end }}
            {{- if .Values.access.secret }}
            - --access=/etc/ticketlock/access/access.toml
            {{- end }}
            {{- range $option, $value := .Values.settings }}
            {{- /* Without toJson, a million would become 1e+06. */}}
            - {{ include "ticketlock.argument" (printf "--%s=%s" $option (ternary $value (toJson $value) (kindIs "string" $value))) }}
            {{- end }}
          {{- end }}
          env: {{- include "ticketlock.env" . | trim | nindent 12 }}
          ports:
            - {name: api, containerPort: 8476}
            - {name: monitoring, containerPort: 8477}
          # No probe uses /readyz. It fails on a standby, which would block updates, `helm --wait` and evictions. It also fails if the
          # disk is full, when holders must still renew and unlock. /healthz responds as soon as the server has opened its store.
          startupProbe:
            httpGet: {path: /healthz, port: monitoring}
            periodSeconds: 2
            # Five minutes to open the store, after the wait for a database.
            failureThreshold: {{ if .Values.database.url }}600{{ else }}150{{ end }}
          readinessProbe:
            {{- /* Nothing in a pod may depend on `replicas`, or Kubernetes would restart one server while it removes another. */}}
            {{- if .Values.database.url }}
            # Succeeds once the server has caught up or become active, and keeps succeeding during an outage of the database.
            httpGet: {path: "/healthz?loaded", port: monitoring}
            initialDelaySeconds: {{ include "ticketlock.readyAfterSeconds" . }}
            {{- else }}
            httpGet: {path: /healthz, port: monitoring}
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /healthz, port: monitoring}
            periodSeconds: 10
            timeoutSeconds: 5
          {{- with .Values.resources }}
          resources: {{ include "ticketlock.resources" . }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # Kubernetes would not update secrets that are mounted with subPath.
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if not .Values.database.url }}
            - {name: data, mountPath: /data}
            - {name: shm, mountPath: /dev/shm}
            {{- end }}
            {{- range $name, $_ := $secrets }}
            - {name: {{ $name }}, mountPath: /etc/ticketlock/{{ $name }}, readOnly: true}
            {{- end }}
            {{- if .Values.fetchClusterKeys }}
            - {name: kubernetes, mountPath: /etc/ticketlock/kubernetes, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if not .Values.database.url }}
        # With `sync: background`, a file in it proves to a restarted container that the crash has lost nothing.
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
        {{- end }}
        {{- if .Values.fetchClusterKeys }}
        - name: kubernetes
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- range $name, $source := $secrets }}
        - name: {{ $name }}
          secret:
            secretName: {{ toJson $source.secret }}
            {{- if $source.key }}
            items: [{key: {{ toJson $source.key }}, path: {{ $source.file }}}]
            {{- end }}
        {{- end }}
  {{- if not .Values.database.url }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ toJson . }}
        {{- end }}
        resources:
          requests:
            storage: {{ toJson .Values.volume.size }}
  {{- end }}
