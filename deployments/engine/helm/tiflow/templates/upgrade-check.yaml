{{- /* Renders nothing. Refuses an upgrade after which new pods could not talk to old ones, and would never be ready. */}}
{{- $masters := include "tiflow.masters" . }}
{{- $wanted := ternary "insecure" "tokens" (not (include "tiflow.secure" .)) }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $masters }}
{{- $running := "insecure" }}
{{- range .spec.template.spec.volumes }}
{{- $running = get (dict "keys" "tokens" "certs" "old certificates") .name | default $running }}
{{- end }}
{{- if ne $running $wanted }}
{{- fail (printf "security changes from %q to %q, which needs a restart of all pods at once: run `kubectl delete statefulset --cascade=foreground -n %s %s %s`, which keeps the volumes, and upgrade again (docs/kubernetes.md)" $running $wanted $.Release.Namespace $masters (include "tiflow.executors" $)) }}
{{- end }}
{{- end }}
