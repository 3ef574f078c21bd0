{{/* Names, labels and small parts that several objects share. "(a, b)" means that the argument is such a list. */}}

{{- define "tiflow.name" -}}{{ .Values.nameOverride | default "tiflow" }}{{- end }}

{{/* The prefix of all object names. */}}
{{- define "tiflow.fullname" -}}
{{ .Values.fullnameOverride | default (list .Release.Name .Values.nameOverride | compact | join "-") }}
{{- end }}

{{- define "tiflow.masters" -}}{{ include "tiflow.fullname" . }}-server-master{{- end }}
{{- define "tiflow.executors" -}}{{ include "tiflow.fullname" . }}-executor{{- end }}
{{- define "tiflow.mysql" -}}{{ include "tiflow.fullname" . }}-metastore-framework-mysql{{- end }}
{{- define "tiflow.chaos" -}}
{{ include "tiflow.fullname" . }}-chaos-test-case{{ if gt (int .Release.Revision) 1 }}-{{ .Release.Revision }}{{ end }}
{{- end }}

{{/* host:port of all masters, separated by commas. The names must not change: masters identify each other by them. */}}
{{- define "tiflow.peers" -}}
{{- $masters := include "tiflow.masters" . -}}
{{- $peers := list -}}
{{- range $i := until (int .Values.serverMaster.replicas) -}}
{{- $peers = append $peers (printf "%s-%d.%s.%s.svc:10240" $masters $i $masters $.Release.Namespace) -}}
{{- end -}}
{{- join "," $peers -}}
{{- end }}

{{/* (root, component). Kubernetes cannot change the selector of a StatefulSet. */}}
{{- define "tiflow.selector" -}}
app.kubernetes.io/name: {{ include "tiflow.name" (index . 0) | quote }}
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
{{- with index . 1 }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* Labels and annotations of an object or a pod: dict of root, and optionally name, component, labels, annotations. */}}
{{- define "tiflow.metadata" -}}
{{- $root := .root }}
{{- $labels := dict
  "app.kubernetes.io/version" $root.Chart.AppVersion
  "app.kubernetes.io/managed-by" $root.Release.Service
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") }}
{{- $selector := include "tiflow.selector" (list $root (.component | default "")) | fromYaml }}
{{- with .name -}}
name: {{ . }}
namespace: {{ $root.Release.Namespace | quote }}
{{ end -}}
labels: {{- mergeOverwrite $labels ($root.Values.commonLabels | default dict) (.labels | default dict) $selector | toYaml | nindent 2 }}
{{- with mergeOverwrite dict ($root.Values.commonAnnotations | default dict) (.annotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Modifies its argument in place, and renders nothing. */}}
{{- define "tiflow.removeNulls" -}}
{{- range $key, $value := . }}{{ if kindIs "invalid" $value }}{{ $_ := unset $ $key }}{{ end }}{{ end }}
{{- end }}

{{/* (root, image): `image` is a string, or a map with registry, repository, tag and digest. */}}
{{- define "tiflow.image" -}}
{{- $image := index . 1 }}
{{- $registry := ((index . 0).Values.global).imageRegistry }}
{{- if kindIs "map" $image }}
{{- $registry = $registry | default $image.registry }}
{{- $image = printf "%s%s" $image.repository (empty $image.digest | ternary (print ":" $image.tag) (print "@" $image.digest)) }}
{{- end }}
{{- with $registry }}
{{- $image = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll `^([^/]*[.:][^/]*|localhost)/` $image "") }}
{{- end }}
{{- $image }}
{{- end }}

{{/* (root, storage): the spec of a PersistentVolumeClaim */}}
{{- define "tiflow.claim" -}}
{{- $storage := index . 1 -}}
accessModes: {{ $storage.accessModes | default (list "ReadWriteOnce") | toJson }}
{{- with $storage.storageClassName | default ((index . 0).Values.global).storageClass }}
storageClassName: {{ eq . "-" | ternary "" . | quote }}
{{- end }}
resources:
  requests: {storage: {{ $storage.size | quote }}}
{{- end }}

{{/* (root, values of a component): the part of a StatefulSet for its volumes, which Kubernetes mostly cannot change */}}
{{- define "tiflow.storage" -}}
{{- $values := index . 1 }}
{{- with $values.persistentVolumeClaimRetentionPolicy -}}
persistentVolumeClaimRetentionPolicy: {{ toJson . }}
{{ end -}}
volumeClaimTemplates:
  - metadata:
      name: {{ $values.volume | default "data" }}
      {{- with pick $values.storage "labels" "annotations" }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    spec: {{- include "tiflow.claim" (list (index . 0) $values.storage) | nindent 6 }}
{{- end }}

{{/* dict of root, name, component, values */}}
{{- define "tiflow.disruptionBudget" -}}
{{- $budget := .values.podDisruptionBudget }}
{{- if $budget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "tiflow.metadata" . | nindent 2 }}
spec:
  {{- if hasKey $budget "minAvailable" }}
  minAvailable: {{ $budget.minAvailable }}
  {{- else }}
  maxUnavailable: {{ dig "maxUnavailable" (.values.maxUnavailable | default 1) $budget }}
  {{- end }}
  selector:
    matchLabels: {{- include "tiflow.selector" (list .root .component) | nindent 6 }}
{{- end }}
{{- end }}

{{/* (root, purpose): name of a Secret; the purposes are ca, autoscaler and the keys of tiflow.tokens */}}
{{- define "tiflow.secret" -}}
{{- $root := index . 0 }}
{{- get $root.Values.security (printf "%sSecret" (index . 1)) | default (printf "%s-%s" (include "tiflow.fullname" $root) (index . 1)) }}
{{- end }}

{{- define "tiflow.mysqlSecret" -}}
{{ .Values.metadata.mysql.existingSecret | default (include "tiflow.mysql" .) }}
{{- end }}

{{/* The tokens that the masters accept, by purpose: name, role, projects, secret, and isOwn if the user supplies it. */}}
{{- define "tiflow.tokens" -}}
{{- $tokens := dict "metrics" (dict "name" "prometheus" "role" "metrics") "test" (dict "name" "helm-test" "role" "submitter") }}
{{- if .Values.backup.enabled }}{{ $_ := set $tokens "backup" (dict "name" "backup" "role" "admin") }}{{ end }}
{{- if .Values.security.joinSecret }}
{{- $_ := set $tokens "join" (dict "name" (printf "%s-*" (include "tiflow.executors" .)) "role" "join") }}
{{- end }}
{{- range $purpose, $token := $tokens }}
{{- $_ := set $token "secret" (include "tiflow.secret" (list $ $purpose)) }}
{{- $_ := set $token "isOwn" (get $.Values.security (printf "%sSecret" $purpose) | empty | not) }}
{{- end }}
{{- if not .Values.security.joinSecret }}
{{- range include "tiflow.groups" . | fromYaml }}
{{- /* # matches only the number of a pod; with *, the token of gpu would also be for the pods of gpu-big */}}
{{- $_ := set $tokens .token (dict "name" (print .name "-#") "role" "join" "projects" .projects "secret" .secret "isOwn" (not (empty .joinSecret))) }}
{{- end }}
{{- end }}
{{- toYaml $tokens }}
{{- end }}
