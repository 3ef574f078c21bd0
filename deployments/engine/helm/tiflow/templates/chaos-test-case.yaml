{{- if .Values.chaosTestCase.enabled }}
{{- $it := dict "root" . "name" (include "tiflow.chaos" .) "component" "chaos-test-case" "values" .Values.chaosTestCase "base" "tiflow.chaosPod" }}
# Runs tasks and workflows while you disturb the cluster, and fails if any work is lost, repeated or wrong.
# Kubernetes cannot change a Job, so each upgrade of the release creates a new one.
apiVersion: batch/v1
kind: Job
metadata: {{- include "tiflow.metadata" $it | nindent 2 }}
spec:
  # no second attempt: a retry would hide an error
  backoffLimit: 0
  template: {{- include "tiflow.pod" $it | nindent 4 }}
{{- end }}

{{- define "tiflow.chaosPod" }}
token: test
container:
  name: chaos-test-case
  command: [tini, --, python3, -m, tiflow.chaos]
  args:
    - --duration={{ .values.duration }}
    - --jobs={{ int .values.jobs }}
    - --within={{ .values.within }}
  env:
    - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" .root | quote }}}
spec:
  restartPolicy: Never
{{- end }}
