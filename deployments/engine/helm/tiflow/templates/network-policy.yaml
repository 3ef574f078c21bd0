{{- if .Values.networkPolicy.enabled }}
# Allow connections to masters and executors from this release and from clients.
{{- $own := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "tiflow" "app.kubernetes.io/instance" .Release.Name)) }}
{{- $from := prepend .Values.networkPolicy.clients $own }}
{{- range $component, $ports := dict "server-master" (list 10240 10242 10250) "executor" (list 10241 10251) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  labels: {{- include "tiflow.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "tiflow.selector" (list $ $component) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{- toYaml $from | nindent 8 }}
      ports:
        {{- range $ports }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
{{- end }}
{{- if .Values.chaosTestCase.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-chaos-test-case
  labels: {{- include "tiflow.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "tiflow.selector" (list . "chaos-test-case") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "tiflow.selector" (list . "executor") | nindent 14 }}
      ports:
        - {port: 10260, protocol: TCP}
{{- end }}
{{- if .Values.metadata.mysql.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "tiflow.mysql" . }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "tiflow.selector" (list . "mysql") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "tiflow.selector" (list . "server-master") | nindent 14 }}
      ports:
        - {port: 3306, protocol: TCP}
{{- end }}
{{- end }}
