{{- if not .Values.security.insecure }}
{{- /* One Secret per purpose: a node can read all keys of each Secret that one of its pods uses. */}}
{{- $caName := include "tiflow.secret" (list . "ca") }}
{{- $ca := (lookup "v1" "Secret" .Release.Namespace $caName).data | default dict }}
{{- $secrets := dict }}
{{- if not .Values.security.caSecret }}
{{- if not $ca }}
{{- $new := genCAWithKey "tiflow CA" 3650 (genPrivateKey "ecdsa") }}
{{- $ca = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) }}
{{- end }}
{{- $_ := set $secrets $caName $ca }}
{{- end }}
{{- range $purpose := list "join" "metrics" "test" }}
{{- if not (get $.Values.security (printf "%sSecret" $purpose)) }}
{{- $name := include "tiflow.secret" (list $ $purpose) }}
{{- $old := (lookup "v1" "Secret" $.Release.Namespace $name).data | default dict }}
{{- $token := get $old "token" | default (printf "tf_%s_%s" (randAlphaNum 12) (randAlphaNum 48) | b64enc) }}
{{- $missing := printf "security.caSecret = %s: cannot read tls.crt of this Secret; create it first, or also set security.%sSecret" $caName $purpose }}
{{- $_ := set $secrets $name (dict "token" $token "ca.crt" (required $missing (get $ca "tls.crt"))) }}
{{- end }}
{{- end }}
{{- range $name, $data := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "tiflow.labels" $ | nindent 4 }}
  annotations:
    # `helm uninstall` keeps the volumes, so the next installation needs the same keys
    helm.sh/resource-policy: keep
type: Opaque
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
