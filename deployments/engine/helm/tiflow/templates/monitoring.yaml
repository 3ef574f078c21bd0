{{- if .Values.prometheusRule.enabled }}
{{- $job := include "tiflow.masters" . }}
{{- $rules := .Files.Get "files/alerts.yaml" }}
{{- $rules = replace `job="tiflow"` (printf "job=%q, namespace=%q" $job .Release.Namespace) $rules }}
{{- $rules = replace "job: tiflow" (printf "job: %q, namespace: %q" $job .Release.Namespace) $rules }}
{{- $rules = replace "docs/runbooks.md" .Values.prometheusRule.runbookUrl $rules }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}-alerts
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec: {{- fromYaml $rules | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.grafanaDashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    {{- with .Values.grafanaDashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  tiflow.json: |
    {{- .Files.Get "files/dashboard.json" | trim | nindent 4 }}
{{- end }}
