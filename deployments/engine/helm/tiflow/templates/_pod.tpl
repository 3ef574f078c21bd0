{{/*
The metadata and the spec of every pod of the chart. The argument is a dict:
  root, component
  values   the values of the component, with the pod keys of values.yaml
  base     name of a template that receives this dict, and renders what is special about the component: `container`, and
           optionally `annotations`, `spec`, and `token`, the purpose of the Secret that is mounted at /keys;
           for the purpose join, `values` is a group
*/}}
{{- define "tiflow.pod" -}}
{{- $root := .root }}
{{- $all := $root.Values }}
{{- $values := .values }}
{{- $base := include .base . | fromYaml }}
{{- with $base.Error }}{{ fail (printf "%s: %s" $.component .) }}{{ end }}
{{- $selector := dict "matchLabels" (include "tiflow.selector" (list $root .component) | fromYaml) }}

{{- /* the container */}}
{{- $image := mergeOverwrite (deepCopy $all.image) (kindIs "map" $values.image | ternary $values.image dict) }}
{{- if kindIs "map" $values.image }}
{{- /* the digest of the common image does not apply to another repository or tag */}}
{{- if or $values.image.repository $values.image.tag }}{{ $_ := set $image "digest" ($values.image.digest | default "") }}{{ end }}
{{- end }}
{{- $container := mergeOverwrite (dict
  "image" (include "tiflow.image" (list $root $image))
  "imagePullPolicy" $image.pullPolicy
  "terminationMessagePolicy" "FallbackToLogsOnError"
  "securityContext" (dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")))
  ) $base.container }}
{{- $needed := $container.securityContext.capabilities.add }}
{{- $_ := mergeOverwrite $container.securityContext ($values.containerSecurityContext | default dict) }}
{{- if $needed }}
{{- $capabilities := $container.securityContext.capabilities | default dict }}
{{- $_ := set $container.securityContext "capabilities" (set $capabilities "add" (concat $needed ($capabilities.add | default list) | uniq)) }}
{{- end }}
{{- $env := $container.env | default list }}
{{- $mounts := append ($container.volumeMounts | default list) (dict "name" "tmp" "mountPath" "/tmp") }}
{{- $volumes := append (($base.spec).volumes | default list) (dict "name" "tmp" "emptyDir" (empty $values.tmpSize | ternary dict (dict "sizeLimit" $values.tmpSize))) }}
{{- /* a volume named tmp, or a mount at /tmp, replaces the chart's default */}}
{{- range $values.extraVolumes }}{{ if eq .name "tmp" }}{{ $volumes = initial $volumes }}{{ end }}{{ end }}
{{- range $values.extraVolumeMounts }}{{ if eq (toString .mountPath) "/tmp" }}{{ $mounts = initial $mounts }}{{ end }}{{ end }}
{{- if and $base.token (not $all.security.insecure) }}
{{- /* tasks must not read the token of their executor */}}
{{- $mode := eq $base.token "join" | ternary 0400 0440 }}
{{- $items := list (dict "key" "ca.crt" "path" "ca.crt" "mode" 0444) (dict "key" "token" "path" "token" "mode" $mode) }}
{{- $secret := dict "secretName" ($values.secret | default (include "tiflow.secret" (list $root $base.token))) "items" $items }}
{{- $volumes = append $volumes (dict "name" "keys" "secret" $secret) }}
{{- $mounts = append $mounts (dict "name" "keys" "mountPath" "/keys" "readOnly" true) }}
{{- if ne $base.token "join" }}
{{- $env = concat $env (list (dict "name" "TIFLOW_CA_PATH" "value" "/keys/ca.crt") (dict "name" "TIFLOW_TOKEN_FILE" "value" "/keys/token")) }}
{{- end }}
{{- end }}
{{- range $key, $value := dict
  "args" (concat ($container.args | default list) ($values.extraArgs | default list))
  "env" (concat $env ($values.extraEnv | default list))
  "envFrom" (concat ($container.envFrom | default list) ($values.envFrom | default list))
  "volumeMounts" (concat $mounts ($values.extraVolumeMounts | default list))
  "resources" $values.resources
  "lifecycle" $values.lifecycle }}
{{- with $value }}{{ $_ := set $container $key . }}{{ end }}
{{- end }}
{{- range $key := list "startupProbe" "livenessProbe" "readinessProbe" }}
{{- with get $values $key }}
{{- $probe := get $container $key }}
{{- /* a probe may have only one kind of check */}}
{{- range $kind, $_ := pick . "exec" "grpc" "httpGet" "tcpSocket" }}
{{- if not (hasKey $probe $kind) }}{{ $probe = omit $probe "exec" "httpGet" "tcpSocket" }}{{ end }}
{{- end }}
{{- $_ := set $container $key (mergeOverwrite $probe (omit . "enabled")) }}
{{- if not (dig "enabled" true .) }}{{ $_ := unset $container $key }}{{ end }}
{{- end }}
{{- end }}

{{- /* scheduling */}}
{{- $affinity := dict }}
{{- $term := dict "topologyKey" $values.topologyKey "labelSelector" $selector }}
{{- if eq (toString $values.antiAffinity) "hard" }}
{{- $_ := set $affinity "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
{{- else if eq (toString $values.antiAffinity) "soft" }}
{{- $preference := dict "weight" 100 "podAffinityTerm" $term }}
{{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list $preference)) }}
{{- end }}
{{- range $kind, $rules := $values.affinity | default $all.affinity }}{{ $_ := set $affinity $kind $rules }}{{ end }}
{{- $nodeSelector := $values.nodeSelector | default $all.nodeSelector }}
{{- include "tiflow.removeNulls" $nodeSelector }}
{{- $spread := list }}
{{- range $values.topologySpreadConstraints }}
{{- $spread = append $spread (hasKey . "labelSelector" | ternary . (set (deepCopy .) "labelSelector" $selector)) }}
{{- end }}

{{- /* the pod */}}
{{- $pullSecrets := list }}
{{- range concat (($all.global).imagePullSecrets | default list) ($all.imagePullSecrets | default list) ($values.imagePullSecrets | default list) }}
{{- $pullSecrets = append $pullSecrets (kindIs "string" . | ternary (dict "name" .) .) }}
{{- end }}
{{- $account := $values.serviceAccount | default dict }}
{{- $spec := mergeOverwrite (dict
  "automountServiceAccountToken" ($account.automountServiceAccountToken | default false)
  "enableServiceLinks" false
  ) ($base.spec | default dict) (pick $values "terminationGracePeriodSeconds") }}
{{- range $key, $value := dict
  "containers" (prepend ($values.sidecars | default list) $container)
  "initContainers" $values.initContainers
  "volumes" (concat $volumes ($values.extraVolumes | default list))
  "securityContext" (mergeOverwrite (deepCopy ($spec.securityContext | default $all.podSecurityContext | default dict)) ($values.podSecurityContext | default dict))
  "serviceAccountName" (include "tiflow.serviceAccountName" .)
  "imagePullSecrets" (uniq $pullSecrets)
  "affinity" $affinity
  "topologySpreadConstraints" $spread
  "nodeSelector" $nodeSelector
  "tolerations" ($values.tolerations | default $all.tolerations)
  "priorityClassName" ($values.priorityClassName | default $all.priorityClassName)
  "runtimeClassName" $values.runtimeClassName
  "schedulerName" $values.schedulerName
  "hostAliases" $values.hostAliases
  "dnsPolicy" $values.dnsPolicy
  "dnsConfig" $values.dnsConfig }}
{{- with $value }}{{ $_ := set $spec $key . }}{{ end }}
{{- end }}
{{- $labels := mergeOverwrite dict ($all.podLabels | default dict) ($values.podLabels | default dict) }}
{{- $annotations := mergeOverwrite dict ($all.podAnnotations | default dict) ($values.podAnnotations | default dict) ($base.annotations | default dict) -}}
metadata: {{- include "tiflow.metadata" (dict "root" $root "name" .podName "component" .component "labels" $labels "annotations" $annotations) | nindent 2 }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}

{{/* dict of root, component, values. Empty: the default account of the namespace. */}}
{{- define "tiflow.serviceAccountName" -}}
{{- with .values.serviceAccount }}
{{- .name | default (.create | default false | ternary (printf "%s-%s" (include "tiflow.fullname" $.root) $.component) "") }}
{{- end }}
{{- end }}
