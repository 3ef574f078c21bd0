{{/* The settings files of masters and executors. */}}

{{- define "tiflow.masterToml" -}}
http-addr = "0.0.0.0:10250"
data-dir = "/data"
{{- $api := printf "%s-api" (include "tiflow.masters" .) }}
{{- $service := printf "%s.%s.svc" $api .Release.Namespace }}
{{- $hosts := list $api (printf "%s.%s" $api .Release.Namespace) $service (printf "%s.%s" $service .Values.clusterDomain) }}
{{- if .Values.ingress.enabled }}
{{- $hosts = concat $hosts (include "tiflow.ingressHosts" . | fromYamlArray) }}
{{- end }}
{{- $hosts = toJson $hosts | trimAll "[]" }}
{{- /* TOML allows a table only once, so the hosts are added to the user's table if there is one */}}
{{- $config := .Values.serverMaster.config | default "" }}
{{- $list := `(?m)^[^#\n]*allowed-hosts\s*=\s*\[` }}
{{- $table := `(?m)^\s*\[http\].*$` }}
{{- if regexMatch $list $config }}
{{ regexReplaceAll $list $config (printf "${0}%s, " $hosts) }}
{{- else if regexMatch $table $config }}
{{ regexReplaceAll $table $config (printf "${0}\nallowed-hosts = [%s]" $hosts) }}
{{- else }}
{{ $config }}
[http]
allowed-hosts = [{{ $hosts }}]
{{- end }}
{{- range include "tiflow.groups" . | fromYaml }}
{{- if .autoscaling.enabled }}

[executor-groups.{{ .group }}]
slots = {{ int .slots }}
{{- range $key, $value := omit .labels "group" }}
labels.{{ quote $key }} = {{ quote $value }}
{{- end }}
{{- with (.dedicated).label }}
dedicated.label = {{ toJson . }}
{{- end }}
{{- with (.dedicated).projects | default .projects }}
dedicated.projects = {{ toJson . }}
{{- end }}
{{- range $key, $value := .offered }}
resources.{{ quote $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}
{{- include "tiflow.resultsToml" . }}

[security]
{{- if .Values.security.insecure }}
insecure = true
{{- else }}
ca-path = "/keys/ca.crt"
ca-key-path = "/keys/ca.key"
{{- end }}
{{- end }}

{{/* (root, group) */}}
{{- define "tiflow.executorToml" -}}
{{- $group := index . 1 -}}
data-dir = "/data"
slots = {{ int $group.slots }}
drain-timeout = "{{ int $group.drainSeconds }}s"
{{- $passed := $group.passEnv | default list }}
{{- range $group.extraEnv }}{{ $passed = append $passed .name }}{{ end }}
{{- range $group.envFrom }}{{ with .prefix }}{{ $passed = append $passed (printf "%s*" .) }}{{ end }}{{ end }}
{{- if $group.offered.gpu }}{{ $passed = concat $passed (list "CUDA_*" "NVIDIA_*") }}{{ end }}
{{- if and $passed (not (include "tiflow.configures" (list $group "pass-env"))) }}
pass-env = {{ $passed | uniq | toJson }}
{{- end }}
{{ $group.config }}
{{- include "tiflow.resultsToml" (index . 0) }}
[security]
{{- if (index . 0).Values.security.insecure }}
insecure = true
{{- else }}
ca-path = "/keys/ca.crt"
token-file = "/keys/token"
{{- end }}
{{- end }}

{{/* The part of a TOML text before its first table. */}}
{{- define "tiflow.topLevel" -}}{{ regexSplit `(?m)^\s*\[` . 2 | first }}{{- end }}

{{/* (config, table): the lines of a TOML text that set the keys of a table, in any of the three notations. */}}
{{- define "tiflow.table" -}}
{{- $pattern := printf `(?m)^\s*\[\s*%[1]s\s*\].*(\n[ \t]*([^[\s].*)?)*|^\s*%[1]s\s*[=.].*` (index . 1) }}
{{- regexFindAll $pattern (index . 0 | default "") -1 | join "\n" }}
{{- end }}

{{/* (key, config, settings): TOML allows a setting only once. `settings` maps each setting that the chart writes to the value that controls it. */}}
{{- define "tiflow.refuseSettings" -}}
{{- $key := index . 0 }}
{{- $config := index . 1 }}
{{- range $setting, $value := index . 2 }}
{{- $isKey := regexMatch (printf `(?m)^\s*["']?%s["']?\s*[=.]` $setting) (include "tiflow.topLevel" $config) }}
{{- if or $isKey (regexMatch (printf `(?m)^\s*\[+\s*%s\s*[].]` $setting) $config) }}
{{- fail (printf "%s.config: the chart sets %s; remove it%s" $key $setting (empty $value | ternary "" (print ", and use the value " $value))) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "tiflow.resultsToml" -}}
{{- with .Values.results.store }}
[results]
store = {{ toJson . }}
{{- end }}
{{- end }}

{{- define "tiflow.ingressHosts" -}}
{{- range .Values.ingress.hosts }}
- {{ if kindIs "string" . }}{{ quote . }}{{ else }}{{ quote .host }}{{ end }}
{{- end }}
{{- end }}
