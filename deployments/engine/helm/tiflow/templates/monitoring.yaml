{{- if .Values.prometheusRule.enabled }}
{{- $job := include "tiflow.masters" . }}
{{- $rules := .Files.Get "files/alerts.yaml" }}
{{- $rules = replace `job="tiflow"` (printf "job=%q, namespace=%q" $job .Release.Namespace) $rules }}
{{- $rules = replace "job: tiflow" (printf "job: %q, namespace: %q" $job .Release.Namespace) $rules }}
{{- $rules = replace "docs/operate/runbooks.md" .Values.prometheusRule.runbookUrl $rules }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "tiflow.metadata" (dict "root" . "name" (printf "%s-alerts" (include "tiflow.fullname" .)) "labels" .Values.prometheusRule.labels "annotations" .Values.prometheusRule.annotations) | nindent 2 }}
spec:
  {{- $groups := (fromYaml $rules).groups }}
  {{- with .Values.prometheusRule.rules }}{{ $groups = append $groups (dict "name" "additional" "rules" .) }}{{ end }}
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
{{- if .Values.grafanaDashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "tiflow.metadata" (dict "root" . "name" (printf "%s-dashboard" (include "tiflow.fullname" .)) "labels" .Values.grafanaDashboard.labels "annotations" .Values.grafanaDashboard.annotations) | nindent 2 }}
data:
  tiflow.json: |
    {{- .Files.Get "files/dashboard.json" | trim | nindent 4 }}
{{- end }}
