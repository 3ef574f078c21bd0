{{- $components := list (dict "component" "server-master" "values" .Values.serverMaster) }}
{{- range $component, $values := dict "mysql" .Values.metadata.mysql "backup" .Values.backup "test" .Values.tests "chaos-test-case" .Values.chaosTestCase }}
{{- if $values.enabled }}{{ $components = append $components (dict "component" $component "values" $values) }}{{ end }}
{{- end }}
{{- range include "tiflow.groups" . | fromYaml }}{{ $components = append $components (dict "component" .component "values" .) }}{{ end }}
{{- /* by name, because components can share an account */}}
{{- $accounts := dict }}
{{- range $components }}
{{- if (.values.serviceAccount).create }}
{{- $name := include "tiflow.serviceAccountName" (set . "root" $) }}
{{- $_ := merge $accounts (dict $name (deepCopy .values.serviceAccount)) }}
{{- range $key, $value := .values.serviceAccount.annotations }}
{{- $first := dig $name "annotations" $key $value $accounts }}
{{- if ne $first $value }}
{{- fail (printf "serviceAccount.annotations.%s is both %q and %q for the account %s; give each component its own serviceAccount.name" $key $first $value $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- range $name, $account := $accounts }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "tiflow.metadata" (dict "root" $ "name" $name "labels" .labels "annotations" .annotations) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
