{{- with .Values.ingress }}
{{- if .enabled }}
{{- $masters := include "tiflow.masters" $ }}
{{- $annotations := dict }}
{{- /* The controller reads only ca.crt of this Secret. This name appears in every master's certificate, and in no other. */}}
{{- $ca := include "tiflow.secret" (list $ "metrics") }}
{{- $serverName := "master.tiflow.invalid" }}
{{- if eq .controller "nginx" }}
{{- /* for streams of events and logs, and for large jobs */}}
{{- $settings := dict "proxy-buffering" "off" "proxy-read-timeout" "3600" "proxy-body-size" "0" }}
{{- if not $.Values.security.insecure }}
{{- $_ := merge $settings (dict "backend-protocol" "HTTPS" "proxy-ssl-verify" "on" "proxy-ssl-name" $serverName "proxy-ssl-secret" (printf "%s/%s" $.Release.Namespace $ca)) }}
{{- end }}
{{- range $key, $value := $settings }}{{ $_ := set $annotations (printf "nginx.ingress.kubernetes.io/%s" $key) $value }}{{ end }}
{{- else if eq .controller "traefik" }}
{{- if not .allowHttp }}{{ $_ := set $annotations "traefik.ingress.kubernetes.io/router.tls" "true" }}{{ end }}
{{- if not $.Values.security.insecure }}
apiVersion: traefik.io/v1alpha1
kind: ServersTransport
metadata: {{- include "tiflow.metadata" (dict "root" $ "name" $masters) | nindent 2 }}
spec:
  serverName: {{ $serverName }}
  rootCAsSecrets: [{{ quote $ca }}]
{{- end }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "tiflow.metadata" (dict "root" $ "name" $masters "labels" .labels "annotations" (mergeOverwrite $annotations (.annotations | default dict))) | nindent 2 }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- $hosts := include "tiflow.ingressHosts" $ | fromYamlArray }}
  {{- if or .tls (not .allowHttp) }}
  tls: {{- .tls | default (list (dict "hosts" $hosts)) | toYaml | nindent 4 }}
  {{- end }}
  rules:
    {{- range $i, $host := .hosts }}
    - host: {{ index $hosts $i | quote }}
      http:
        paths:
          {{- range (kindIs "map" $host | ternary $host dict).paths | default (list dict) }}
          - path: {{ .path | default "/" | quote }}
            pathType: {{ .pathType | default "Prefix" }}
            backend:
              service: {name: {{ $masters }}-api, port: {name: http}}
          {{- end }}
    {{- end }}
{{- end }}
{{- end }}

{{- define "tiflow.ingressServiceAnnotations" }}
{{- if and .Values.ingress.enabled (eq .Values.ingress.controller "traefik") (not .Values.security.insecure) }}
traefik.ingress.kubernetes.io/service.serversscheme: https
traefik.ingress.kubernetes.io/service.serverstransport: {{ .Release.Namespace }}-{{ include "tiflow.masters" . }}@kubernetescrd
{{- end }}
{{- end }}
