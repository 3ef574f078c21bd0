{{- /*
A Job creates the missing Secrets inside the cluster, so that the rendered chart has no keys and is the same each time.
One Secret per purpose: a node can read all keys of each Secret that one of its pods uses.
*/}}
{{- $wanted := dict }}
{{- if not .Values.security.insecure }}
{{- range $purpose, $token := include "tiflow.tokens" . | fromYaml }}
{{- if not .isOwn }}{{ $_ := set $wanted $purpose .secret }}{{ end }}
{{- end }}
{{- $purposes := list "ca" }}
{{- if include "tiflow.kedaCallsMasters" . }}{{ $purposes = append $purposes "autoscaler" }}{{ end }}
{{- range $purposes }}
{{- if not (get $.Values.security (printf "%sSecret" .)) }}{{ $_ := set $wanted . (include "tiflow.secret" (list $ .)) }}{{ end }}
{{- end }}
{{- end }}
{{- $ca := empty $wanted | ternary "" (include "tiflow.secret" (list . "ca")) }}
{{- $mysql := .Values.metadata.mysql }}
{{- if and $mysql.enabled (not $mysql.existingSecret) (not (and $mysql.password $mysql.rootPassword)) }}
{{- $_ := set $wanted "mysql" (include "tiflow.mysql" .) }}
{{- end }}

{{- if $wanted }}
{{- $name := printf "%s-secrets" (include "tiflow.fullname" .) }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $early := dict "root" . "name" $name "component" "secrets" "annotations" (merge (dict "helm.sh/hook-weight" "-2") $hook) }}
{{- $metadata := include "tiflow.metadata" $early }}
{{- $hasPassword := and $wanted.mysql (or $mysql.password $mysql.rootPassword) }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata | nindent 2 }}
rules:
  # Kubernetes cannot limit `create` to names
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, patch], resourceNames: {{ values $wanted | sortAlpha | toJson }}}
  {{- if and $ca (not $wanted.ca) }}
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ quote $ca }}]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
{{- if $hasPassword }}
---
# The MySQL password that is set in the values. Helm deletes any Secret with this name, so the name must be unusual.
apiVersion: v1
kind: Secret
metadata: {{- include "tiflow.metadata" (merge (dict "name" (print $name "-hook-input")) $early) | nindent 2 }}
stringData:
  MYSQL_PASSWORD: {{ quote $mysql.password }}
  MYSQL_ROOT_PASSWORD: {{ quote $mysql.rootPassword }}
{{- end }}
---
{{- $it := dict "root" . "name" $name "component" "secrets" "values" .Values.secretsJob "base" "tiflow.secretsPod" "wanted" $wanted "ca" $ca "hasPassword" $hasPassword }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "tiflow.metadata" (set (omit $it "values") "annotations" (merge (dict "helm.sh/hook-weight" "-1" "helm.sh/hook-output-log-policy" "hook-failed") $hook)) | nindent 2 }}
spec:
  backoffLimit: 2
  template: {{- include "tiflow.pod" $it | nindent 4 }}
{{- end }}

{{- define "tiflow.secretsPod" }}
{{- /* Argo CD must not prune the Secrets, and helm may adopt them if a chart renders them again */}}
{{- $annotations := dict
  "argocd.argoproj.io/compare-options" "IgnoreExtraneous"
  "argocd.argoproj.io/sync-options" "Prune=false,Delete=false"
  "helm.sh/resource-policy" "keep"
  "meta.helm.sh/release-name" .root.Release.Name
  "meta.helm.sh/release-namespace" .root.Release.Namespace }}
{{- $metadata := include "tiflow.metadata" (dict "root" .root "annotations" $annotations) | fromYaml }}
container:
  name: secrets
  command: [tini, --, python3, -c]
  args:
    - {{ .root.Files.Get "files/create_secrets.py" | toJson }}
  env:
    - name: PLAN
      value: {{ dict "namespace" .root.Release.Namespace "metadata" $metadata "ca" .ca "secrets" .wanted | toJson | toJson }}
    - {name: ACCOUNT_DIR, value: /var/run/secrets/kubernetes.io/serviceaccount}
  {{- if .hasPassword }}
  envFrom:
    - secretRef: {name: {{ .name }}-hook-input}
  {{- end }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ .name }}
  automountServiceAccountToken: true
{{- end }}
