{{- $name := .Release.Name -}}
{{- $hasRules := kindIs "slice" .Values.pgHba -}}
{{- if and (or $hasRules .Values.durability) (not .Values.idle) (int .Values.replicas) }}
# The durability level and the client rules are stored in the cluster, not in a node's files, so a Job sets them through SQL.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-configure
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # A rolling update may replace the leader during an attempt.
  backoffLimit: 3
  activeDeadlineSeconds: 1800
  template:
    spec:
      restartPolicy: Never
      {{- include "biha.pod" . | nindent 6 }}
      containers:
      - name: configure
        image: {{ .Values.image }}
        command: [bash, -c, {{ .Files.Get "configure.sh" | replace "$" "$$" | quote }}]
        env:
        - {name: PGHOST, value: {{ $name }}-rw}
        - {name: PGUSER, value: {{ include "biha.text" (get (.Values.variables | default dict) "POSTGRES_USER") | default "postgres" | quote }}}
        - {name: SECRET, valueFrom: {secretKeyRef: {name: {{ .Values.existingSecret | default $name }}, key: password}}}
        - {name: DURABILITY, value: {{ .Values.durability | default "" | quote }}}
        {{- if $hasRules }}
        # Kubernetes would expand $(NAME), and reads $$ as one dollar sign.
        - {name: RULES, value: {{ toJson .Values.pgHba | replace "$" "$$" | quote }}}
        {{- end }}
        resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {cpu: 250m, memory: 128Mi}}
        {{- include "biha.container" . | nindent 8 }}
{{- end }}
