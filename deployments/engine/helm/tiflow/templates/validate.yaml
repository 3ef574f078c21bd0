{{- /* Renders nothing. Refuses what the schema cannot, or cannot explain. Helm renders templates from z to a. */}}
{{- if hasKey .Values "tls" }}
{{- fail "tls: was replaced by security, and TLS is now the default; remove tls from your values, and do not use --reuse-values (docs/kubernetes.md)" }}
{{- end }}
{{- if not (hasKey .Values "secretsJob") }}
{{- fail "--reuse-values hides the defaults of this version of the chart; use --reset-then-reuse-values" }}
{{- end }}

{{- /* Keys of other charts, which the schema lets through for this message. */}}
{{- $places := dict "" .Values "serverMaster." .Values.serverMaster "executor." .Values.executor "metadata.mysql." .Values.metadata.mysql "security." .Values.security }}
{{- range $group, $values := .Values.executorGroups }}{{ $_ := set $places (printf "executorGroups.%s." $group) $values }}{{ end }}
{{- $synonyms := dict
  "env" "extraEnv" "extraEnvVars" "extraEnv" "extraEnvFrom" "envFrom"
  "extraContainers" "sidecars" "extraInitContainers" "initContainers"
  "volumes" "extraVolumes" "volumeMounts" "extraVolumeMounts"
  "persistence" "storage" "replicaCount" "replicas" "pdb" "podDisruptionBudget"
  "securityContext" "podSecurityContext or containerSecurityContext"
  "extraDeploy" "extraObjects" }}
{{- range $place, $values := $places }}
{{- range $key, $right := $synonyms }}
{{- if hasKey $values $key }}{{ fail (printf "%s%s: unknown key; use %s%s" $place $key $place $right) }}{{ end }}
{{- end }}
{{- end }}
{{- if hasKey .Values.security "existingSecret" }}
{{- fail "security.existingSecret: each purpose has its own Secret; use security.caSecret, joinSecret, metricsSecret and testSecret" }}
{{- end }}

{{- with .Values.metadata.mysql }}
{{- if and .existingSecret (or .password .rootPassword) }}
{{- fail (printf "metadata.mysql.existingSecret = %s: this Secret has the passwords; remove password and rootPassword" .existingSecret) }}
{{- end }}
{{- end }}
{{- if and .Values.ingress.enabled (not .Values.ingress.hosts) }}
{{- fail "ingress.hosts is empty: masters answer only to names that they know; add one, such as tiflow.example.org" }}
{{- end }}
{{- if and .Values.service.nodePorts (eq .Values.service.type "ClusterIP") }}
{{- fail "service.nodePorts: needs service.type = NodePort or LoadBalancer, got ClusterIP" }}
{{- end }}
{{- if hasKey (.Values.executorGroups | default dict) "default" }}
{{- fail "executorGroups.default: this name is taken; set the values of the default group in executor" }}
{{- end }}

{{- $masters := include "tiflow.masters" . }}
{{- $statefulSets := list $masters }}
{{- range include "tiflow.groups" . | fromYaml }}
{{- $statefulSets = append $statefulSets .name }}
{{- $own := dig .group dict ($.Values.executorGroups | default dict) }}
{{- $label := dig "labels" "group" .labels.group $own | toString }}
{{- if and (ne $label .group) (or $own .autoscaling.enabled) }}
{{- fail (printf "%s.labels.group = %s: this label is the name of the group; use another key" .key $label) }}
{{- end }}
{{- if and (include "tiflow.configures" (list . "labels")) (or (ne .group "default") .autoscaling.enabled) }}
{{- fail (printf "%s.config: [labels] would hide the label of the group; move the labels to %[1]s.labels" .key) }}
{{- end }}
{{- if and (include "tiflow.configures" (list . "resources")) (or .taskResources .autoscaling.enabled) }}
{{- fail (printf "%s.config: [resources] does not work with taskResources or autoscaling; move it to %[1]s.taskResources" .key) }}
{{- end }}
{{- if and $.Values.results.store (or (include "tiflow.configures" (list . "results")) (include "tiflow.configures" (list $.Values.serverMaster "results"))) }}
{{- fail (printf "results.store = %s: sets the store of all pods; remove [results] from serverMaster.config and %s.config" $.Values.results.store .key) }}
{{- end }}
{{- if .autoscaling.enabled }}
{{- if not .slots }}
{{- fail (printf "%s.slots = 0: autoscaling must know the size of an executor; set %[1]s.slots or %[1]s.resources.limits.cpu" .key) }}
{{- end }}
{{- if and (eq .autoscaling.kind "hpa") (not .autoscaling.minReplicas) }}
{{- fail (printf "%s.autoscaling.minReplicas = 0: only KEDA scales to zero; set it to 1, or kind to keda" .key) }}
{{- end }}
{{- if gt (int .autoscaling.minReplicas) (int .autoscaling.maxReplicas) }}
{{- fail (printf "%s.autoscaling.minReplicas = %v: must be at most maxReplicas, which is %v" .key .autoscaling.minReplicas .autoscaling.maxReplicas) }}
{{- end }}
{{- if not (or $.Values.results.store $.Values.results.acceptReruns) }}
{{- fail (printf "%s.autoscaling: tasks would run twice if their large results leave with an executor; set results.store, or results.acceptReruns = true (docs/autoscaling.md)" .key) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Kubernetes accepts a longer name, but then cannot create the pods. */}}
{{- range append $statefulSets (.Values.metadata.mysql.enabled | ternary (include "tiflow.mysql" .) "") }}
{{- if gt (len .) 52 }}
{{- fail (printf "the name %s must have at most 52 characters, got %d; set a shorter fullnameOverride" . (len .)) }}
{{- end }}
{{- end }}

{{- /* After such an upgrade, new pods could not talk to old ones, and would never be ready. */}}
{{- $wanted := ternary "insecure" "tokens" .Values.security.insecure }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $masters }}
{{- $running := "insecure" }}
{{- $hasTls := eq (dig "readinessProbe" "httpGet" "scheme" "" (first .spec.template.spec.containers)) "HTTPS" }}
{{- if $hasTls }}{{ $running = "old certificates" }}{{ end }}
{{- range .spec.template.spec.volumes }}
{{- if and (eq .name "keys") .projected }}{{ $running = "tokens" }}{{ end }}
{{- end }}
{{- if ne $running $wanted }}
{{- fail (printf "security changes from %q to %q, which needs a restart of all pods at once: run `kubectl delete statefulset --cascade=foreground -n %s %s`, which keeps the volumes, and upgrade again (docs/kubernetes.md)" $running $wanted $.Release.Namespace (join " " $statefulSets)) }}
{{- end }}
{{- end }}
