{{- with .Values.backup }}
{{- if .enabled }}
{{- $name := printf "%s-backup" (include "tiflow.fullname" $) }}
{{- $it := dict "root" $ "name" $name "component" "backup" "values" . "base" "tiflow.backupPod" }}
{{- $job := dict "backoffLimit" 3 "activeDeadlineSeconds" .activeDeadlineSeconds "template" (include "tiflow.pod" $it | fromYaml) | toYaml }}
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "tiflow.metadata" (set (omit $it "values") "annotations" .annotations) | nindent 2 }}
spec:
  {{- pick . "schedule" "timeZone" "suspend" "startingDeadlineSeconds" "successfulJobsHistoryLimit" "failedJobsHistoryLimit" | toYaml | nindent 2 }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec: {{- $job | nindent 6 }}
{{- if not .existingClaim }}
{{- $annotations := merge (dict "helm.sh/resource-policy" "keep") (.storage.annotations | default dict) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{- include "tiflow.metadata" (dict "root" $ "name" $name "component" "backup" "labels" .storage.labels "annotations" $annotations) | nindent 2 }}
spec: {{- include "tiflow.claim" (list $ .storage) | nindent 2 }}
{{- if not .suspend }}
---
# The first backup. Most storage classes bind a volume only when a pod uses it, and `helm install --wait` waits for that.
# Kubernetes cannot change a Job, so its name depends on its spec.
apiVersion: batch/v1
kind: Job
metadata: {{- include "tiflow.metadata" (dict "root" $ "name" (printf "%s-%s" $name (sha256sum $job | trunc 8)) "component" "backup") | nindent 2 }}
spec: {{- $job | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "tiflow.backupPod" }}
token: backup
container:
  name: backup
  command: [tini, -g, --, sh, -ceu]
  args:
    - |
      until /tiflow raft status; do sleep 5; done
      cd /backups
      # a backup is verified before it is renamed and replaces an old one
      trap 'rm -f "$HOSTNAME.tmp"' EXIT
      /tiflow cluster backup "$HOSTNAME.tmp" && /tiflow cluster backup --verify "$HOSTNAME.tmp" ||
        { mv -v "$HOSTNAME.tmp" "$PREFIX.incomplete"; exit 1; }
      mv -v "$HOSTNAME.tmp" "$PREFIX-`date -u +%Y%m%dT%H%M%SZ`.backup"
      ls "$PREFIX"-????????T??????Z.backup | head -n "-$KEEP" | xargs -r rm -v
  env:
    - name: HOSTNAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    - {name: PREFIX, value: "tiflow-{{ include "tiflow.fullname" .root }}"}
    - {name: KEEP, value: "{{ int .values.keep }}"}
    - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" .root | quote }}}
  volumeMounts:
    - {name: backups, mountPath: /backups}
spec:
  restartPolicy: Never
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: {{ .values.existingClaim | default .name | quote }}}
{{- end }}
