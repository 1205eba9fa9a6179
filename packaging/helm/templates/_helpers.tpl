{{/* A scalar as text. Helm reads the numbers of a file as floating-point, and would print 1000000 as 1e+06. */}}
{{- define "biha.text" -}}
{{- if kindIs "float64" . }}{{ toJson . }}{{ else if not (kindIs "invalid" .) }}{{ . }}{{ end -}}
{{- end }}

{{/* The superuser's password. A large number is not converted: chart 0.3.0 has given existing clusters its exponential form. */}}
{{- define "biha.password" -}}
{{- $password := required "set password, the superuser's, or existingSecret" .Values.password -}}
{{- if not (or (kindIs "string" $password) (regexMatch "^-?[0-9]+$" (toString $password))) -}}
{{- fail "password is a number: put it in quotes, or use --set-string. For an existing release, copy the password from its Secret" -}}
{{- end -}}
{{- $password -}}
{{- end }}

{{/* A map of settings as the items of "args". "--set settings.pgaudit.log=ddl" makes a nested map. */}}
{{- define "biha.settings" -}}
{{- range $name, $value := . }}
{{- if kindIs "map" $value }}
{{- range $suffix, $inner := $value }}{{ include "biha.settings" (dict (printf "%s.%s" $name $suffix) $inner) }}{{ end }}
{{- else if not (kindIs "invalid" $value) }}
- -c
- {{ printf "%s=%s" $name (include "biha.text" $value) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* What the nodes and the Job have in common in a pod's spec. */}}
{{- define "biha.pod" -}}
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same for a container. */}}
{{- define "biha.container" -}}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The options of pgBackRest as the items of "env". With --reuse-values, no key of "backup" has a default. */}}
{{- define "biha.pgbackrest" -}}
{{- $backup := .Values.backup -}}
{{- $variables := .Values.variables | default dict -}}
{{- $options := dict
    "stanza" "main" "start-fast" true "log-level-file" "off" "repo1-retention-full" 2 "repo1-bundle" true "compress-type" "zst"
    "pg1-path" (get $variables "PGDATA" | default "/var/lib/postgresql/data/pgdata")
    "pg1-user" (get $variables "POSTGRES_USER" | default "postgres")
    "repo1-type" "s3" "repo1-s3-bucket" $backup.bucket "repo1-s3-region" ($backup.region | default "us-east-1")
    "repo1-s3-endpoint" (required "set backup.endpoint" $backup.endpoint)
    "repo1-path" ($backup.path | default (printf "/%s/%s" .Release.Namespace .Release.Name)) -}}
{{- range $option, $value := $backup.options }}{{ $_ := set $options $option $value }}{{ end -}}
{{- range $option, $value := $options }}
{{- if kindIs "bool" $value }}{{ $value = ternary "y" "n" $value }}{{ end }}
- {name: PGBACKREST_{{ upper $option | replace "-" "_" }}, value: {{ include "biha.text" $value | replace "$" "$$" | quote }}}
{{- end }}
{{- if $backup.secretName }}
- {name: PGBACKREST_REPO1_S3_KEY, valueFrom: {secretKeyRef: {name: {{ quote $backup.secretName }}, key: accessKey}}}
- {name: PGBACKREST_REPO1_S3_KEY_SECRET, valueFrom: {secretKeyRef: {name: {{ quote $backup.secretName }}, key: secretKey}}}
{{- else if not (hasKey $options "repo1-s3-key-type") }}
{{- fail "set backup.secretName, or the option repo1-s3-key-type" }}
{{- end }}
{{- end }}
