apiVersion: v1
kind: ConfigMap
metadata: {{- include "tiflow.metadata" (dict "root" . "name" (printf "%s-config" (include "tiflow.fullname" .))) | nindent 2 }}
data:
  master.toml: |
    {{- include "tiflow.masterToml" . | nindent 4 }}
  {{- range include "tiflow.groups" . | fromYaml }}
  {{ .component }}.toml: |
    {{- include "tiflow.executorToml" (list $ .) | nindent 4 }}
  {{- end }}
