{{- if .Values.networkPolicy.enabled }}
{{- $select := dict "executor" (include "tiflow.allExecutors" . | fromYaml) }}
{{- range list "" "server-master" "mysql" }}
{{- $_ := set $select . (dict "matchLabels" (include "tiflow.selector" (list $ .) | fromYaml)) }}
{{- end }}
{{- $clients := prepend (.Values.networkPolicy.clients | default list) (dict "podSelector" (get $select "")) }}
{{- $httpClients := .Values.networkPolicy.httpClients | default list }}
{{- if include "tiflow.kedaCallsMasters" . }}
{{- $keda := dict "kubernetes.io/metadata.name" .Values.networkPolicy.kedaNamespace }}
{{- $httpClients = append $httpClients (dict "namespaceSelector" (dict "matchLabels" $keda)) }}
{{- end }}

{{- /* by component: pairs of peers and ports */}}
{{- $rules := dict
  "server-master" (list (list $clients (list 10240 10242 10250)) (list $httpClients (list 10250)))
  "executor" (list (list $clients (list 10241 10251))) }}
{{- if .Values.metadata.mysql.enabled }}
{{- $_ := set $rules "mysql" (list (list (list (dict "podSelector" (get $select "server-master"))) (list 3306))) }}
{{- end }}
{{- range $component, $pairs := $rules }}
{{- $name := eq $component "mysql" | ternary (include "tiflow.mysql" $) (printf "%s-%s" (include "tiflow.fullname" $) $component) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "tiflow.metadata" (dict "root" $ "name" $name) | nindent 2 }}
spec:
  podSelector: {{- get $select $component | toYaml | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    {{- range $pairs }}
    {{- /* a rule without peers would allow all traffic */}}
    {{- if first . }}
    - from: {{- first . | toYaml | nindent 8 }}
      ports:
        {{- range last . }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
