{{- $masters := include "tiflow.masters" . }}
{{- $metric := "tiflow_executor_group_wanted_executors" }}
{{- $authentication := printf "%s-autoscaler" (include "tiflow.fullname" .) }}
{{- if and (include "tiflow.kedaCallsMasters" .) (not .Values.security.insecure) }}
# A certificate, not a token: newer versions of KEDA use `ca` only together with a certificate.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata: {{- include "tiflow.metadata" (dict "root" . "name" $authentication) | nindent 2 }}
spec:
  secretTargetRef:
    {{- range $parameter, $key := dict "ca" "ca.crt" "cert" "tls.crt" "key" "tls.key" }}
    - {parameter: {{ $parameter }}, name: {{ include "tiflow.secret" (list $ "autoscaler") | quote }}, key: {{ $key }}}
    {{- end }}
{{- end }}
{{- range $group := include "tiflow.groups" . | fromYaml }}
{{- $metadata := include "tiflow.metadata" (dict "root" $ "name" .name "component" .component "annotations" .autoscaling.annotations) }}
{{- with .autoscaling }}
{{- if and .enabled (eq .kind "keda") }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{- $metadata | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $group.name }}}
  minReplicaCount: {{ int .minReplicas }}
  maxReplicaCount: {{ int .maxReplicas }}
  pollingInterval: {{ int .pollingInterval }}
  cooldownPeriod: {{ int .cooldownPeriod }}
  {{- with .behavior }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior: {{- toYaml . | nindent 8 }}
  {{- end }}
  triggers:
    {{- if .prometheus.serverAddress }}
    - type: prometheus
      metricType: AverageValue
      {{- $query := printf "max(%s{job=%q, namespace=%q, group=%q})" $metric $masters $.Release.Namespace $group.group }}
      {{- /* no value means that there is no leader, not that there is no work */}}
      {{- $defaults := dict "query" $query "threshold" "1" "ignoreNullValues" "false" }}
      metadata: {{- mergeOverwrite $defaults (omit .prometheus "authenticationRef") | toYaml | nindent 8 }}
      {{- with .prometheus.authenticationRef }}
      authenticationRef: {{ toJson . }}
      {{- end }}
    {{- else }}
    - type: metrics-api
      metricType: AverageValue
      metadata:
        url: {{ ternary "http" "https" $.Values.security.insecure }}://{{ $masters }}-api.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:10250/metrics
        format: prometheus
        valueLocation: {{ printf "%s{group=%q}" $metric $group.group | squote }}
        targetValue: "1"
      {{- if not $.Values.security.insecure }}
        authMode: tls
      authenticationRef: {name: {{ $authentication }}}
      {{- end }}
    {{- end }}
{{- else if .enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{- $metadata | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $group.name }}}
  minReplicas: {{ int .minReplicas }}
  maxReplicas: {{ int .maxReplicas }}
  {{- with .behavior }}
  behavior: {{- toYaml . | nindent 4 }}
  {{- end }}
  metrics:
    - type: External
      external:
        metric:
          name: {{ $metric }}
          selector:
            matchLabels: {job: {{ $masters }}, group: {{ quote $group.group }}}
        target: {type: AverageValue, averageValue: "1"}
{{- end }}
{{- end }}
{{- end }}
