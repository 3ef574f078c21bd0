{{- with .Values.chaosTestCase }}
{{- if .enabled }}
# Runs `fake` jobs while you disturb the cluster, and fails if one of them counts wrong. Kubernetes cannot change a Job,
# so each upgrade of the release creates a new one.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "tiflow.chaos" $ }}
  labels: {{- include "tiflow.labels" $ | nindent 4 }}
    app.kubernetes.io/component: chaos-test-case
spec:
  # no second attempt: the data source is in memory, and a retry would hide an error
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "tiflow.labels" $ | nindent 8 }}
        app.kubernetes.io/component: chaos-test-case
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml $.Values.podSecurityContext | nindent 8 }}
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: chaos-test-case
          image: {{ include "tiflow.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [tini, --, python3, -m, tiflow.chaos]
          args:
            - --duration={{ .duration }}
            - --jobs={{ int .jobs }}
            - --workers={{ int .workers }}
            - --within={{ .within }}
            - --addr=0.0.0.0:10260
            - --advertise-host=$(POD_IP)
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" $ | quote }}}
            {{- if not $.Values.security.insecure }}
            - {name: TIFLOW_CA_PATH, value: /keys/ca.crt}
            - {name: TIFLOW_TOKEN_FILE, value: /keys/token}
            {{- end }}
          ports:
            - {name: source, containerPort: 10260, protocol: TCP}
          resources: {{- toYaml .resources | nindent 12 }}
          securityContext: {{- include "tiflow.containerSecurity" $ | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if not $.Values.security.insecure }}
            - {name: keys, mountPath: /keys, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if not $.Values.security.insecure }}
        {{- include "tiflow.tokenVolume" (list $ "test" "0440") | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
