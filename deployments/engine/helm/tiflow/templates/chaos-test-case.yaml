{{- if .Values.chaosTestCase.enabled }}
{{- $it := dict "root" . "name" (include "tiflow.chaos" .) "component" "chaos-test-case" "values" .Values.chaosTestCase "base" "tiflow.chaosPod" }}
# Runs `fake` jobs while you disturb the cluster, and fails if any count is wrong. Kubernetes cannot change a Job,
# so each upgrade of the release creates a new one.
apiVersion: batch/v1
kind: Job
metadata: {{- include "tiflow.metadata" $it | nindent 2 }}
spec:
  # no second attempt: the data source is in memory, and a retry would hide an error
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
    - --workers={{ int .values.workers }}
    - --within={{ .values.within }}
    - --addr=0.0.0.0:10260
    - --advertise-host=$(POD_IP)
  env:
    - name: POD_IP
      valueFrom: {fieldRef: {fieldPath: status.podIP}}
    - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" .root | quote }}}
  ports:
    - {name: source, containerPort: 10260, protocol: TCP}
spec:
  restartPolicy: Never
{{- end }}
