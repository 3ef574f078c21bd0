{{- $masters := include "tiflow.masters" . }}
{{- $scheme := ternary "HTTP" "HTTPS" .Values.security.insecure }}
# DNS names of the masters. They must exist before the masters are ready, because masters use them to form the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ $masters }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: server-master
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tiflow.selector" (list . "server-master") | nindent 4 }}
  ports:
    - {name: grpc, port: 10240, targetPort: grpc, protocol: TCP}
    - {name: http, port: 10250, targetPort: http, protocol: TCP}
---
# Address for clients: any master that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $masters }}-api
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: server-master
    tiflow.io/metrics: "true"
spec:
  selector: {{- include "tiflow.selector" (list . "server-master") | nindent 4 }}
  ports:
    - {name: grpc, port: 10240, targetPort: grpc, protocol: TCP}
    - {name: http, port: 10250, targetPort: http, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $masters }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
spec:
  # keep a majority running
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "server-master") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $masters }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: server-master
spec:
  serviceName: {{ $masters }}
  replicas: {{ int .Values.serverMaster.replicas }}
  # start all masters at the same time: a new cluster forms only when all of them are running
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "server-master") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tiflow.labels" . | nindent 8 }}
        app.kubernetes.io/component: server-master
      annotations:
        checksum/config: {{ include "tiflow.masterToml" . | sha256sum }}
        {{- with .Values.serverMaster.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.serverMaster.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "tiflow.affinity" (list . "server-master" .Values.serverMaster.antiAffinity .Values.serverMaster.topologyKey) | nindent 6 }}
      {{- with .Values.serverMaster.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.serverMaster.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: server-master
          image: {{ include "tiflow.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - master
            - --config=/config/master.toml
            - --name=$(POD_NAME)
            - --addr=0.0.0.0:10240
            - --advertise-addr=$(POD_NAME).{{ $masters }}.{{ .Release.Namespace }}.svc:10240
            {{- if gt (int .Values.serverMaster.replicas) 1 }}
            - --peers={{ include "tiflow.peers" . }}
            - --raft-port=10242
            {{- end }}
            - --log-level={{ .Values.serverMaster.logLevel }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # for `kubectl exec POD -- /tiflow ...`
            - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" . | quote }}}
            {{- if or .Values.metadata.mysql.enabled .Values.metadata.externalUrlSecret }}
            - name: TIFLOW_METADATA_URL
              valueFrom:
                secretKeyRef:
                  name: {{ ternary (include "tiflow.mysql" .) .Values.metadata.externalUrlSecret .Values.metadata.mysql.enabled }}
                  key: url
            {{- end }}
            {{- if not .Values.security.insecure }}
            - {name: TIFLOW_CA_PATH, value: /keys/ca.crt}
            - {name: TIFLOW_TOKEN_FILE, value: /data/admin-token}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 10240, protocol: TCP}
            - {name: http, containerPort: 10250, protocol: TCP}
          # Alive: the master answers. Do not restart it because there is no quorum.
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready: the master knows the leader and has caught up.
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 3
          startupProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 150
          resources: {{- toYaml .Values.serverMaster.resources | nindent 12 }}
          securityContext: {{- include "tiflow.containerSecurity" . | nindent 12 }}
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
            items: [{key: master.toml, path: master.toml}]
        {{- if not .Values.security.insecure }}
        - name: keys
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ include "tiflow.secret" (list . "ca") }}
                  items: [{key: tls.crt, path: ca.crt}, {key: tls.key, path: ca.key}]
              {{- range $purpose := list "join" "metrics" "test" }}
              - secret:
                  name: {{ include "tiflow.secret" (list $ $purpose) }}
                  items: [{key: token, path: {{ $purpose }}}]
              {{- end }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.serverMaster.storage.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.serverMaster.storage.size }}}
