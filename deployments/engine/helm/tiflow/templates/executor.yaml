{{- $executors := include "tiflow.executors" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $executors }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: executor
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tiflow.selector" (list . "executor") | nindent 4 }}
  ports:
    - {name: grpc, port: 10241, targetPort: grpc, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $executors }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.executor.maxUnavailable }}
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "executor") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $executors }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: executor
spec:
  serviceName: {{ $executors }}
  replicas: {{ int .Values.executor.replicas }}
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "executor") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tiflow.labels" . | nindent 8 }}
        app.kubernetes.io/component: executor
      annotations:
        checksum/config: {{ include "tiflow.executorToml" . | sha256sum }}
        {{- with .Values.executor.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.executor.terminationGracePeriodSeconds }}
      {{- if .Values.executor.taskUser }}
      # Kubernetes gives capabilities only to root. fsGroup would make the join token readable by a group.
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        {{- with omit .Values.podSecurityContext "runAsNonRoot" "runAsUser" "runAsGroup" "fsGroup" "fsGroupChangePolicy" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- else }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "tiflow.affinity" (list . "executor" .Values.executor.antiAffinity .Values.executor.topologyKey) | nindent 6 }}
      {{- with .Values.executor.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.executor.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: executor
          image: {{ include "tiflow.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - executor
            - --config=/config/executor.toml
            - --name=$(POD_NAME)
            - --join={{ include "tiflow.peers" . }}
            - --addr=0.0.0.0:10241
            - --advertise-addr=$(POD_NAME).{{ $executors }}.{{ .Release.Namespace }}.svc:10241
            {{- range $key, $value := .Values.executor.labels }}
            - --labels={{ $key }}={{ $value }}
            {{- end }}
            {{- with .Values.executor.taskUser }}
            - --sandbox-user={{ . }}
            {{- end }}
            {{- if .Values.serviceMonitor.executors }}
            - --http-addr=0.0.0.0:10251
            {{- end }}
            - --log-level={{ .Values.executor.logLevel }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # for tasks that submit jobs
            - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" . | quote }}}
          ports:
            - {name: grpc, containerPort: 10241, protocol: TCP}
            {{- if .Values.serviceMonitor.executors }}
            - {name: http, containerPort: 10251, protocol: TCP}
            {{- end }}
          livenessProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 5
          startupProbe:
            tcpSocket: {port: grpc}
            periodSeconds: 2
            # a new executor listens only after the masters have given it a certificate
            failureThreshold: 300
          resources: {{- toYaml .Values.executor.resources | nindent 12 }}
          {{- $security := include "tiflow.containerSecurity" . | fromYaml }}
          {{- if .Values.executor.taskUser }}
          {{- $_ := set $security.capabilities "add" (list "CHOWN" "KILL" "SETGID" "SETUID") }}
          {{- end }}
          securityContext: {{- toYaml $security | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /config, readOnly: true}
            {{- if not .Values.security.insecure }}
            - {name: keys, mountPath: /keys, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: config
          configMap:
            name: {{ .Release.Name }}-config
            # tasks can read this volume, and the settings of masters may contain passwords
            items: [{key: executor.toml, path: executor.toml}]
        {{- if not .Values.security.insecure }}
        {{- include "tiflow.tokenVolume" (list $ "join" "0400") | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.executor.storage.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.executor.storage.size }}}
