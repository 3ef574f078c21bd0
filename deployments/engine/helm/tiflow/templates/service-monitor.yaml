{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "tiflow.metadata" (dict "root" . "name" (include "tiflow.masters" .) "labels" .Values.serviceMonitor.labels "annotations" .Values.serviceMonitor.annotations) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "server-master") | nindent 6 }}
      tiflow.io/metrics: "true"
  endpoints:
    - port: http
      path: /metrics
      {{- pick $.Values.serviceMonitor "interval" "scrapeTimeout" "metricRelabelings" | toYaml | nindent 6 }}
      relabelings:
        - {targetLabel: job, replacement: {{ include "tiflow.masters" $ }}}
        {{- with $.Values.serviceMonitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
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
{{- if .Values.serviceMonitor.executors }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "tiflow.metadata" (dict "root" . "name" (include "tiflow.executors" .) "labels" .Values.serviceMonitor.labels "annotations" .Values.serviceMonitor.annotations) | nindent 2 }}
spec:
  selector: {{- include "tiflow.allExecutors" . | nindent 4 }}
  podMetricsEndpoints:
    - port: http
      {{- pick .Values.serviceMonitor "interval" "scrapeTimeout" "metricRelabelings" "relabelings" | toYaml | nindent 6 }}
      {{- if not .Values.security.insecure }}
      scheme: https
      # executors have no name in common, and Prometheus sends them no token
      tlsConfig: {insecureSkipVerify: true}
      {{- end }}
{{- end }}
{{- end }}
