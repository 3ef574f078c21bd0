# `helm test RELEASE` checks that the masters have a leader, that an executor has joined, and that a job runs.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {{- toYaml .Values.podSecurityContext | nindent 4 }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: test
      image: {{ include "tiflow.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [sh, -ceu]
      args:
        - |
          # wait for pods that are still starting; `helm test --timeout` limits this
          until /tiflow raft status; do sleep 2; done
          {{- if .Values.executor.replicas }}
          until /tiflow executor list --json | grep -q '"state":"alive"'; do sleep 2; done
          /tiflow executor list
          /tiflow job run /opt/tiflow/examples/command.toml
          {{- end }}
      env:
        - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" . | quote }}}
        {{- if not .Values.security.insecure }}
        - {name: TIFLOW_CA_PATH, value: /keys/ca.crt}
        - {name: TIFLOW_TOKEN_FILE, value: /keys/token}
        {{- end }}
      securityContext: {{- include "tiflow.containerSecurity" . | nindent 8 }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {memory: 256Mi}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- if not .Values.security.insecure }}
        - {name: keys, mountPath: /keys, readOnly: true}
        {{- end }}
  volumes:
    - name: tmp
      emptyDir: {}
    {{- if not .Values.security.insecure }}
    {{- include "tiflow.tokenVolume" (list $ "test" "0440") | nindent 4 }}
    {{- end }}
