{{- define "tiflow.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag }}
{{- end }}

{{- define "tiflow.masters" -}}{{ .Release.Name }}-server-master{{- end }}
{{- define "tiflow.executors" -}}{{ .Release.Name }}-executor{{- end }}
{{- define "tiflow.mysql" -}}{{ .Release.Name }}-metastore-framework-mysql{{- end }}

{{- define "tiflow.chaos" -}}{{ .Release.Name }}-chaos-test-case{{ if gt (int .Release.Revision) 1 }}-{{ .Release.Revision }}{{ end }}{{- end }}

{{/* host:port of all masters, separated by commas; names must not change: masters identify each other by them */}}
{{- define "tiflow.peers" -}}
{{- $masters := include "tiflow.masters" . -}}
{{- $peers := list -}}
{{- range $i := until (int .Values.serverMaster.replicas) -}}
{{- $peers = append $peers (printf "%s-%d.%s.%s.svc:10240" $masters $i $masters $.Release.Namespace) -}}
{{- end -}}
{{- join "," $peers -}}
{{- end }}

{{- define "tiflow.labels" -}}
app.kubernetes.io/name: tiflow
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* (root, component) */}}
{{- define "tiflow.selector" -}}
app.kubernetes.io/name: tiflow
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "tiflow.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{/* (root, component, kind, topologyKey) */}}
{{- define "tiflow.affinity" -}}
{{- $term := dict "topologyKey" (index . 3) "labelSelector" (dict "matchLabels" (include "tiflow.selector" . | fromYaml)) -}}
{{- if eq (index . 2) "hard" }}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {{ $term | toYaml | nindent 8 | trim }}
{{- else if eq (index . 2) "soft" }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm: {{- $term | toYaml | nindent 10 }}
{{- end }}
{{- end }}

{{- define "tiflow.masterToml" -}}
http-addr = "0.0.0.0:10250"
data-dir = "/data"
{{ with .Values.serverMaster.config }}{{ . }}
{{ end }}
{{- if not (contains "allowed-hosts" (.Values.serverMaster.config | default "")) }}
{{- $api := printf "%s-api" (include "tiflow.masters" .) }}
[http]
allowed-hosts = ["{{ $api }}", "{{ $api }}.{{ .Release.Namespace }}", "{{ $api }}.{{ .Release.Namespace }}.svc"]
{{ end }}
[security]
{{- if .Values.security.insecure }}
insecure = true
{{- else }}
ca-path = "/keys/ca.crt"
ca-key-path = "/keys/ca.key"
tokens = [
  { name = "{{ include "tiflow.executors" . }}-*", role = "join", file = "/keys/join" },
  { name = "prometheus", role = "metrics", file = "/keys/metrics" },
  { name = "helm-test", role = "submitter", file = "/keys/test" },
]
{{- end }}
{{- end }}

{{- define "tiflow.executorToml" -}}
data-dir = "/data"
slots = {{ int .Values.executor.slots }}
drain-timeout = "{{ sub (int .Values.executor.terminationGracePeriodSeconds) 10 }}s"
{{ with .Values.executor.config }}{{ . }}
{{ end }}
[security]
{{- if .Values.security.insecure }}
insecure = true
{{- else }}
ca-path = "/keys/ca.crt"
token-file = "/keys/token"
{{- end }}
{{- end }}

{{/* "true" unless security.insecure is set */}}
{{- define "tiflow.secure" -}}
{{- if hasKey .Values "tls" }}
{{- fail "tls: was replaced by security, and TLS is now the default; remove tls from your values, and do not use --reuse-values (docs/kubernetes.md)" }}
{{- end }}
{{- if not .Values.security.insecure }}true{{ end }}
{{- end }}

{{/* (root, purpose): name of the Secret; the purposes are ca, join, metrics and test */}}
{{- define "tiflow.secret" -}}
{{- $root := index . 0 }}
{{- get $root.Values.security (printf "%sSecret" (index . 1)) | default (printf "%s-%s" $root.Release.Name (index . 1)) }}
{{- end }}

{{/* (root, purpose, mode of the token): the volume with a token and the certificate of the CA */}}
{{- define "tiflow.tokenVolume" -}}
- name: keys
  secret:
    secretName: {{ include "tiflow.secret" . }}
    items:
      - {key: ca.crt, path: ca.crt, mode: 0444}
      - {key: token, path: token, mode: {{ index . 2 }}}
{{- end }}
