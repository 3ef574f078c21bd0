{{/*
The enabled executor groups, by name. Each group's values are merged over the values of `executor`, plus these keys:
  group, key (its place in the values), component, name (of its objects), volume (name of its claim template),
  token (the purpose of its join token), secret (name of the Secret with that token)
*/}}
{{- define "tiflow.groups" -}}
{{- $groups := dict }}
{{- $common := omit .Values.executor "enabled" }}
{{- range $group, $own := merge (dict "default" .Values.executor) (.Values.executorGroups | default dict) }}
{{- if dig "enabled" true $own }}
{{- $isDefault := eq $group "default" }}
{{- $values := mergeOverwrite (deepCopy $common) (deepCopy $own) }}
{{- /* each group is a separate component, because the selectors of the default group must not match other groups */}}
{{- $component := $isDefault | ternary "executor" (printf "executor-%s" $group) }}
{{- $_ := mergeOverwrite $values (dict
  "labels" ($values.labels | default dict)
  "config" ($values.config | default "")
  "group" $group
  "key" ($isDefault | ternary "executor" (printf "executorGroups.%s" $group))
  "component" $component
  "name" (printf "%s-%s" (include "tiflow.fullname" $) $component)) }}
{{- if or (not $isDefault) (not (hasKey $values.labels "group")) }}{{ $_ := set $values.labels "group" $group }}{{ end }}
{{- /* Each binding has its own volumes and token, so a bound pod never holds a key or data from another binding. */}}
{{- $_ := set $values "projects" ($values.projects | default list | uniq | sortAlpha) }}
{{- $binding := empty $values.projects | ternary "" (join "," $values.projects | sha256sum | trunc 8) }}
{{- $_ := set $values "volume" (list "data" $binding | compact | join "-") }}
{{- $_ := set $values "joinSecret" ($own.joinSecret | default "") }}
{{- $_ := set $values "token" (empty $.Values.security.joinSecret | ternary (list (print "join-" $group) $binding | compact | join ".") "join") }}
{{- $_ := set $values "secret" ($values.joinSecret | default (include "tiflow.secret" (list $ $values.token))) }}
{{- with $own.image }}
{{- if or .repository .tag }}{{ $_ := set $values.image "digest" (.digest | default "") }}{{ end }}
{{- end }}

{{- if not $isDefault }}
{{- /* inherited keys that would override the group's own keys */}}
{{- $budget := $own.podDisruptionBudget | default dict }}
{{- if or (hasKey $own "maxUnavailable") (hasKey $budget "maxUnavailable") }}
{{- $_ := set $values "podDisruptionBudget" (mergeOverwrite (omit $values.podDisruptionBudget "minAvailable" "maxUnavailable") $budget) }}
{{- end }}
{{- if ($own.serviceAccount).create }}{{ $_ := set $values.serviceAccount "name" ($own.serviceAccount.name | default "") }}{{ end }}
{{- end }}

{{- /* with null, a group removes a key of `executor` */}}
{{- range list $values.labels $values.taskResources ($values.resources).limits ($values.resources).requests }}
{{- include "tiflow.removeNulls" . }}
{{- end }}
{{- $limits := ($values.resources).limits | default dict }}
{{- $offered := dict }}
{{- with get $limits "nvidia.com/gpu" }}{{ $_ := set $offered "gpu" (int .) }}{{ end }}
{{- if $values.autoscaling.enabled }}
{{- /* masters assume these numbers while the group has no executor, so executors must use the same numbers */}}
{{- with $limits.cpu }}
{{- $cores := include "tiflow.quantity" . | float64 }}
{{- $_ := set $offered "cpu" $cores }}
{{- $_ := set $values "slots" ($values.slots | default (max 1 (floor $cores))) }}
{{- end }}
{{- with $limits.memory }}{{ $_ := set $offered "memory" (include "tiflow.quantity" . | float64 | printf "%.0fB") }}{{ end }}
{{- $_ := set $values "drainSeconds" $values.autoscaling.drainSeconds }}
{{- $_ := set $values "terminationGracePeriodSeconds" (max 600 (add $values.drainSeconds $values.taskGraceSeconds 5)) }}
{{- else }}
{{- $period := $values.terminationGracePeriodSeconds | default 600 }}
{{- if kindIs "invalid" $values.drainSeconds }}
{{- /* a grace period that the user has chosen applies to all tasks, as it did before drainSeconds existed */}}
{{- $rest := max 0 (sub $period (add $values.taskGraceSeconds 5)) }}
{{- $_ := set $values "drainSeconds" (empty $values.terminationGracePeriodSeconds | ternary (min 50 $rest) $rest) }}
{{- end }}
{{- $_ := set $values "terminationGracePeriodSeconds" $period }}
{{- end }}
{{- $_ := set $values "offered" (mergeOverwrite $offered ($values.taskResources | default dict)) }}
{{- $_ := set $groups $group $values }}
{{- end }}
{{- end }}
{{- toYaml $groups }}
{{- end }}

{{/* A Kubernetes quantity, such as 500m or 4Gi, as a number. */}}
{{- define "tiflow.quantity" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[a-zA-Z]+$" (toString .) }}
{{- if and $unit (not (hasKey $units $unit)) }}
{{- fail (printf "resources: %v has an unknown unit; use one of %s" . (keys $units | sortAlpha | join ", ")) }}
{{- end }}
{{- mulf (trimSuffix $unit (toString .)) (get $units $unit | default 1) }}
{{- end }}

{{/* (group, table): "true" if `config` of the group has this table. A command-line option would replace the whole table. */}}
{{- define "tiflow.configures" -}}
{{- if regexMatch (printf `(?m)^\s*(\[%[1]s\]|%[1]s\s*[=.])` (index . 1)) ((index . 0).config | default "") }}true{{ end }}
{{- end }}

{{/* "true" if KEDA reads the metric of a group from the masters */}}
{{- define "tiflow.kedaCallsMasters" -}}
{{- $calls := "" }}
{{- range include "tiflow.groups" . | fromYaml }}
{{- with .autoscaling }}
{{- if and .enabled (eq .kind "keda") (not .prometheus.serverAddress) }}{{ $calls = "true" }}{{ end }}
{{- end }}
{{- end }}
{{- $calls }}
{{- end }}

{{/* The selector for the executors of all groups. */}}
{{- define "tiflow.allExecutors" -}}
{{- $components := list "executor" }}
{{- range $group, $_ := .Values.executorGroups }}{{ $components = append $components (printf "executor-%s" $group) }}{{ end -}}
matchLabels: {{- include "tiflow.selector" (list . "") | nindent 2 }}
matchExpressions:
  - {key: app.kubernetes.io/component, operator: In, values: {{ toJson $components }}}
{{- end }}
