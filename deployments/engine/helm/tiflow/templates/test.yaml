{{- if .Values.tests.enabled }}
# `helm test RELEASE` checks that the masters have a leader, that an executor has joined, and that a job runs.
apiVersion: v1
kind: Pod
{{ include "tiflow.pod" (dict "root" . "podName" (printf "%s-test" (include "tiflow.fullname" .)) "component" "test" "values" .Values.tests "base" "tiflow.testPod") }}
{{- end }}

{{- define "tiflow.testPod" }}
{{- $hasExecutors := false }}
{{- range include "tiflow.groups" .root | fromYaml }}
{{- /* the job belongs to the project default */}}
{{- if has "default" ((.dedicated).projects | default .projects | default (list "default")) }}
{{- $hasExecutors = or $hasExecutors .replicas .autoscaling.enabled }}
{{- end }}
{{- end }}
token: test
annotations:
  helm.sh/hook: test
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
container:
  name: test
  command: [sh, -ceu]
  args:
    - |
      # wait for pods that are still starting; `helm test --timeout` limits this
      until /tiflow raft status; do sleep 2; done
      {{- if $hasExecutors }}
      # the job waits for an executor, and makes an autoscaler start one
      /tiflow job run /opt/tiflow/examples/command.toml
      /tiflow executor list
      {{- end }}
  env:
    - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" .root | quote }}}
spec:
  restartPolicy: Never
{{- end }}
