{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "tiflow.masters" . }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ .Release.Name }}
      tiflow.io/metrics: "true"
  endpoints:
    {{- range $path, $suffix := dict "/metrics" "" "/metrics/jobs" "-jobs" }}
    - port: http
      path: {{ $path }}
      interval: {{ $.Values.serviceMonitor.interval }}
      relabelings:
        - {targetLabel: job, replacement: {{ include "tiflow.masters" $ }}{{ $suffix }}}
      {{- if not $.Values.security.insecure }}
      scheme: https
      {{- $secret := include "tiflow.secret" (list $ "metrics") }}
      authorization:
        credentials: {name: {{ $secret }}, key: token}
      tlsConfig:
        ca: {secret: {name: {{ $secret }}, key: ca.crt}}
        # a name in the certificate of each master, and in no other
        serverName: master.tiflow.invalid
      {{- end }}
    {{- end }}
{{- if .Values.serviceMonitor.executors }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "tiflow.executors" . }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "executor") | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if not .Values.security.insecure }}
      scheme: https
      # executors have no name in common, and Prometheus sends them no token
      tlsConfig: {insecureSkipVerify: true}
      {{- end }}
{{- end }}
{{- end }}
