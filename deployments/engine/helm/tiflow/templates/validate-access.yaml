{{- /* Renders nothing. Rejects values that would give a pod more than its group may have, or that the namespace forbids. */}}
{{- $groups := include "tiflow.groups" . | fromYaml }}
{{- $shared := .Values.security.joinSecret }}
{{- $holders := dict (printf "%s-join" (include "tiflow.fullname" .)) "all groups of an earlier release" }}
{{- $needRoot := list }}
{{- range $group := $groups }}
{{- if and $shared (or .projects .joinSecret) }}
{{- fail (printf "security.joinSecret = %s: all groups would share this token, but %s needs its own; remove the value, and optionally set joinSecret in each group" $shared .key) }}
{{- end }}
{{- if not $shared }}
{{- with get $holders .secret }}
{{- fail (printf "%s.joinSecret = %s: is also the Secret of %s; give each group a new token" $group.key $group.secret .) }}
{{- end }}
{{- $_ := set $holders .secret .key }}
{{- end }}

{{- if .projects }}
{{- if $.Values.security.insecure }}
{{- fail (printf "%s.projects: only a token can bind a group; remove security.insecure, or use %[1]s.dedicated.projects" .key) }}
{{- end }}
{{- if $.Values.results.store }}
{{- fail (printf "%s.projects: a bound group cannot use results.store, which is open to all projects; remove results.store, or replace it with [results] in the config of serverMaster and of each unbound group" .key) }}
{{- end }}
{{- if regexMatch `(?m)^[^#\n]*\bstore["']?\s*=\s*["']+[^"'\s]` (include "tiflow.table" (list .config "results")) }}
{{- fail (printf "%s.projects: a bound group cannot use a result store, which is open to all projects; set %[1]s.config without [results] store" .key) }}
{{- end }}
{{- range (.dedicated).projects }}
{{- if not (has . $group.projects) }}
{{- fail (printf "%s.dedicated.projects: can only narrow %[1]s.projects, which lacks %s; remove it" $group.key .) }}
{{- end }}
{{- end }}
{{- end }}

{{- $running := lookup "apps/v1" "StatefulSet" $.Release.Namespace .name }}
{{- range ($running.spec).volumeClaimTemplates }}
{{- if ne .metadata.name $group.volume }}
{{- fail (printf "%s.projects: cannot change, because the volumes of the group have the keys and the data of other projects; add a group with a new name, and remove this one when the new one runs (docs/operate/kubernetes.md)" $group.key) }}
{{- end }}
{{- end }}
{{- /* an upgrade that adds no root pod needs no right to read the namespace */}}
{{- if and .taskUser (ne (dig "spec" "template" "spec" "securityContext" "runAsUser" "" $running | toString) "0") }}
{{- $needRoot = append $needRoot .key }}
{{- end }}
{{- end }}

{{- /* Kubernetes would accept the StatefulSet, and then never create its pods. */}}
{{- if $needRoot }}
{{- $namespace := lookup "v1" "Namespace" "" .Release.Namespace }}
{{- if eq (dig "metadata" "labels" "pod-security.kubernetes.io/enforce" "" $namespace) "restricted" }}
{{- fail (printf `the namespace %s enforces the Pod Security Standard "restricted", but executors with a taskUser run as root; set taskUser: "" in %s, and give each project other than default a group with projects: [NAME] (docs/operate/kubernetes.md)` .Release.Namespace (join ", " $needRoot)) }}
{{- end }}
{{- end }}

{{- /* Tasks can use the role of their node and of their service account. An upgrade never stops existing backups. */}}
{{- $master := .Values.serverMaster }}
{{- $bucket := regexFind `(?m)^[^#\n]*\bto["']?\s*=\s*["']+(s3a?|gc?s|az|abfss?)://` (include "tiflow.table" (list $master.config "backup")) }}
{{- if and $bucket $groups .Release.IsInstall }}
{{- $own := $master.envFrom | default list }}
{{- range $master.extraEnv }}
{{- if regexMatch `^(AWS_ACCESS_KEY_ID|AWS_SHARED_CREDENTIALS_FILE|GOOGLE_APPLICATION_CREDENTIALS|AZURE_STORAGE_(ACCOUNT_KEY|CONNECTION_STRING|SAS_TOKEN|CLIENT_SECRET))$` .name }}
{{- $own = append $own . }}
{{- end }}
{{- end }}
{{- with include "tiflow.serviceAccountName" (dict "root" . "component" "server-master" "values" $master) }}
{{- if ne . "default" }}{{ $own = append $own . }}{{ end }}
{{- end }}
{{- range $groups }}
{{- $account := include "tiflow.serviceAccountName" (dict "root" $ "component" .component "values" .) }}
{{- range concat (.envFrom | default list) (.extraEnv | default list) (list $account) }}{{ $own = without $own . }}{{ end }}
{{- end }}
{{- if not $own }}
{{- fail "serverMaster.config: [backup] needs credentials that only the masters have, or tasks could read all backups with the role of their node or service account; put the keys of the bucket in a Secret in serverMaster.envFrom, or give serverMaster.serviceAccount a role of its own (docs/operate/kubernetes.md)" }}
{{- end }}
{{- end }}
