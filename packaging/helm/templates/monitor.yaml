{{- if (.Values.podMonitor).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: {{ .Release.Name }}, labels: {{ toJson .Values.podMonitor.labels }}}
spec:
  selector: {matchLabels: {app: {{ .Release.Name }}}}
  podMetricsEndpoints:
  - port: http
    path: /metrics
    relabelings:
    # The rules of examples/alerts.yml use these labels.
    - {action: replace, targetLabel: job, replacement: biha}
    - {action: replace, targetLabel: cluster, replacement: {{ printf "%s/%s" .Release.Namespace .Release.Name | quote }}}
{{- end }}
