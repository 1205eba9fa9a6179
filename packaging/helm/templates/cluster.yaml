{{- $name := .Release.Name -}}
{{- $variables := .Values.variables | default dict -}}
{{- /* With --reuse-values, keys that an earlier version of the chart lacked have no default. */ -}}
{{- $tlsSecret := (.Values.tls).secretName -}}
{{- $backup := .Values.backup | default dict -}}
{{- if and $backup.restore (not $backup.bucket) }}{{ fail "backup.restore needs backup.bucket" }}{{ end -}}
{{- $podAnnotations := .Values.podAnnotations | default dict -}}
{{- if $backup.bucket }}{{ $_ := set $podAnnotations "kubectl.kubernetes.io/default-container" "postgres" }}{{ end -}}
{{- if not .Values.existingSecret }}
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}}
stringData:
  password: {{ include "biha.password" . | quote }}
---
{{- end }}
{{- with .Values.initScripts }}
# Not a ConfigMap, because such scripts often contain passwords.
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}-init}
data:
  {{- range $file, $text := . }}
  {{ quote $file }}: {{ b64enc $text | quote }}
  {{- end }}
---
{{- end }}
# Names for the nodes, also while they are not ready: they find each other by them.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports: [{name: postgres, port: 5432}]
---
# Every pod passes these connections on to the leader, so nothing has to change here when another one leads.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-rw{{ with .Values.serviceAnnotations }}, annotations: {{ toJson . }}{{ end }}}
spec:
  selector: {app: {{ $name }}}
  ports: [{name: postgres, port: 5432, targetPort: leader}]
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-ro{{ with .Values.serviceAnnotations }}, annotations: {{ toJson . }}{{ end }}}
spec:
  selector: {app: {{ $name }}}
  ports: [{name: postgres, port: 5432, targetPort: follower}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # The nodes need each other to begin.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata: {labels: {app: {{ $name }}}{{ with $podAnnotations }}, annotations: {{ toJson . }}{{ end }}}
    spec:
      # A leader hands over before it stops.
      terminationGracePeriodSeconds: 60
      {{- include "biha.pod" . | nindent 6 }}
      topologySpreadConstraints:
      - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: {{ $name }}}}}
      - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: {{ $name }}}}}
      containers:
      - name: postgres
        image: {{ .Values.image }}
        {{- if .Values.idle }}
        args: [sh, -c, 'trap exit TERM; sleep infinity & wait']
        {{- else if or $tlsSecret .Values.settings $backup.bucket }}
        args:
        {{- if $backup.bucket }}
        {{- range $setting := list "archive_mode" "archive_command" "archive_library" "restore_command" }}
        {{- if hasKey ($.Values.settings | default dict) $setting }}{{ fail (printf "backup.bucket replaces settings.%s: remove the setting" $setting) }}{{ end }}
        {{- end }}
        {{- /* A restore runs in another directory than the server. */}}
        {{- include "biha.settings" (dict "archive_mode" "on" "archive_timeout" "1min" "archive_command" "pgbackrest archive-push %p"
            "restore_command" "pgbackrest --pg1-path=\"$PWD\" archive-get %f %p") | trim | nindent 8 }}
        {{- end }}
        {{- if $tlsSecret }}
        {{- include "biha.settings" (dict "ssl" "on" "ssl_cert_file" "/tls/tls.crt" "ssl_key_file" "/tls/tls.key") | trim | nindent 8 }}
        {{- end }}
        {{- include "biha.settings" .Values.settings | trim | nindent 8 }}
        {{- end }}
        env:
        - {name: BIHA_NODES, value: {{ range $n := until (int .Values.replicas) }}{{ if $n }} {{ end }}{{ $name }}-{{ $n }}.{{ $name }}{{ end }}}
        - {name: POSTGRES_PASSWORD_FILE, value: /secret/password}
        {{- if not (hasKey $variables "PGDATA") }}
        # The same directory in the volume for every version of PostgreSQL
        - {name: PGDATA, value: /var/lib/postgresql/data/pgdata}
        {{- end }}
        {{- with .Values.durability }}
        {{- if hasKey $variables "BIHA_DURABILITY" }}{{ fail "both durability and variables.BIHA_DURABILITY are set: remove the variable" }}{{ end }}
        - {name: BIHA_DURABILITY, value: {{ quote . }}}
        {{- end }}
        {{- if $backup.bucket }}
        {{- include "biha.pgbackrest" . | trim | nindent 8 }}
        {{- end }}
        {{- if $backup.restore }}
        - {name: BIHA_FROM_BACKUP, value: "pgbackrest --pg1-path=%d restore"}
        {{- end }}
        {{- range $variable, $value := $variables }}
        {{- /* YAML reads on and off as Booleans. */}}
        {{- if and (hasPrefix "BIHA_" $variable) (kindIs "bool" $value) }}{{ $value = ternary "on" "off" $value }}{{ end }}
        - {name: {{ $variable }}, value: {{ include "biha.text" $value | quote }}}
        {{- end }}
        ports:
        - {name: postgres, containerPort: 5432}
        - {name: leader, containerPort: 5000}
        - {name: follower, containerPort: 5001}
        - {name: http, containerPort: 8008}
        # The first start may have to copy the leader: this allows a day.
        startupProbe: {httpGet: {path: /liveness, port: http}, periodSeconds: 1, failureThreshold: 86400}
        livenessProbe: {httpGet: {path: /liveness, port: http}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 12}
        # While nobody leads no pod is ready, and a Service without any refuses clients. They can rather wait: hence the ten seconds.
        readinessProbe: {httpGet: {path: /readiness, port: http}, periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 10}
        {{- include "biha.container" . | nindent 8 }}
        resources: {{ toJson .Values.resources }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql/data}
        - {name: run, mountPath: /run/postgresql}
        - {name: run, mountPath: /tmp}
        - {name: shm, mountPath: /dev/shm}
        - {name: secret, mountPath: /secret}
        {{- if $tlsSecret }}
        - {name: tls, mountPath: /tls}
        {{- end }}
        {{- if .Values.initScripts }}
        - {name: init, mountPath: /docker-entrypoint-initdb.d}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
      {{- if and $backup.bucket (not .Values.idle) }}
      - name: backup
        image: {{ .Values.image }}
        command: [bash, -c, {{ .Files.Get "backup.sh" | replace "$" "$$" | quote }}]
        env:
        - {name: AT, value: {{ $backup.at | default "01:00" | quote }}}
        - {name: INTERVAL_MINUTES, value: {{ $backup.intervalMinutes | default 1440 | int | quote }}}
        {{- include "biha.pgbackrest" . | trim | nindent 8 }}
        {{- include "biha.container" . | nindent 8 }}
        resources: {{ toJson $backup.resources }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql/data, readOnly: true}
        - {name: run, mountPath: /run/postgresql}
        - {name: run, mountPath: /tmp}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
      {{- end }}
      volumes:
      - {name: run, emptyDir: {}}
      - {name: shm, emptyDir: {medium: Memory}}
      - {name: secret, secret: {secretName: {{ .Values.existingSecret | default $name }}}}
      {{- with $tlsSecret }}
      # PostgreSQL refuses a key that everybody can read. The mode is 0440.
      - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 288}}
      {{- end }}
      {{- if .Values.initScripts }}
      - {name: init, secret: {secretName: {{ $name }}-init}}
      {{- end }}
      {{- range .Values.extraVolumes }}
      - {{ toJson . }}
      {{- end }}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .Values.storage.storageClassName }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources: {requests: {storage: {{ .Values.storage.size }}}}
