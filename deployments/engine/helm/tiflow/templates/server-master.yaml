{{- $masters := include "tiflow.masters" . }}
{{- $it := dict "root" . "name" $masters "component" "server-master" "values" .Values.serverMaster "base" "tiflow.masterPod" }}
# DNS names of the masters. They must exist before the masters are ready, because masters use them to form the cluster.
apiVersion: v1
kind: Service
metadata: {{- include "tiflow.metadata" $it | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tiflow.selector" (list . "server-master") | nindent 4 }}
  ports:
    - {name: grpc, port: 10240, targetPort: grpc, protocol: TCP}
    - {name: http, port: 10250, targetPort: http, protocol: TCP}
---
{{- $service := .Values.service }}
{{- $labels := merge (dict "tiflow.io/metrics" "true") ($service.labels | default dict) }}
{{- $annotations := mergeOverwrite (include "tiflow.ingressServiceAnnotations" . | fromYaml) ($service.annotations | default dict) }}
# Address for clients: any master that is ready.
apiVersion: v1
kind: Service
metadata: {{- include "tiflow.metadata" (merge (dict "name" (printf "%s-api" $masters) "labels" $labels "annotations" $annotations) (pick $it "root" "component")) | nindent 2 }}
spec:
  {{- omit $service "labels" "annotations" "nodePorts" | toYaml | nindent 2 }}
  selector: {{- include "tiflow.selector" (list . "server-master") | nindent 4 }}
  ports:
    {{- range $name, $port := dict "grpc" 10240 "http" 10250 }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ $name }}
      protocol: TCP
      {{- if not $.Values.security.insecure }}
      # meshes and gateways would otherwise conclude from the name that the port has no TLS
      appProtocol: {{ eq $name "http" | ternary "https" "tls" }}
      {{- end }}
      {{- with get ($service.nodePorts | default dict) $name }}
      nodePort: {{ . }}
      {{- end }}
    {{- end }}
{{- include "tiflow.disruptionBudget" $it }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "tiflow.metadata" (set (omit $it "values") "annotations" .Values.serverMaster.annotations) | nindent 2 }}
spec:
  serviceName: {{ $masters }}
  replicas: {{ int .Values.serverMaster.replicas }}
  # start all masters at the same time: a new cluster forms only when all of them are running
  podManagementPolicy: Parallel
  updateStrategy: {{ toJson .Values.serverMaster.updateStrategy }}
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "server-master") | nindent 6 }}
  template: {{- include "tiflow.pod" $it | nindent 4 }}
  {{- include "tiflow.storage" (list . .Values.serverMaster) | nindent 2 }}

{{- define "tiflow.masterPod" }}
{{- with .root }}
{{- $scheme := ternary "HTTP" "HTTPS" .Values.security.insecure }}
annotations:
  checksum/config: {{ include "tiflow.masterToml" . | sha256sum | quote }}
container:
  name: server-master
  args:
    - master
    - --config=/config/master.toml
    - --name=$(POD_NAME)
    - --addr=0.0.0.0:10240
    - --advertise-addr=$(POD_NAME).{{ $.name }}.{{ .Release.Namespace }}.svc:10240
    {{- if gt (int $.values.replicas) 1 }}
    - --peers={{ include "tiflow.peers" . }}
    - --raft-port=10242
    {{- end }}
    {{- if not .Values.security.insecure }}
    {{- /* not in the ConfigMap: an old pod that restarts during an upgrade would lack the files of new tokens */}}
    {{- range $purpose, $token := include "tiflow.tokens" . | fromYaml }}
    - {{ printf "--tokens=%s:%s:/keys/%s" .name (printf "%s=%s" .role (join "," .projects) | trimSuffix "=") $purpose | quote }}
    {{- end }}
    {{- end }}
    - --log-level={{ $.values.logLevel }}
  env:
    - name: POD_NAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    # for `kubectl exec POD -- /tiflow ...`
    - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" . | quote }}}
    {{- if .Values.metadata.mysql.enabled }}
    - name: TIFLOW_METADATA_URL
      valueFrom: {secretKeyRef: {name: {{ include "tiflow.mysqlSecret" . | quote }}, key: url}}
    {{- else if .Values.metadata.externalUrlSecret }}
    - name: TIFLOW_METADATA_URL
      valueFrom: {secretKeyRef: {name: {{ quote .Values.metadata.externalUrlSecret }}, key: {{ quote .Values.metadata.externalUrlSecretKey }}}}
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
  volumeMounts:
    - {name: data, mountPath: /data}
    - {name: config, mountPath: /config, readOnly: true}
    {{- if not .Values.security.insecure }}
    - {name: keys, mountPath: /keys, readOnly: true}
    {{- end }}
spec:
  volumes:
    - name: config
      configMap:
        name: {{ include "tiflow.fullname" . }}-config
        items: [{key: master.toml, path: master.toml}]
    {{- if not .Values.security.insecure }}
    - name: keys
      projected:
        defaultMode: 0440
        sources:
          - secret:
              name: {{ include "tiflow.secret" (list . "ca") | quote }}
              items: [{key: tls.crt, path: ca.crt}, {key: tls.key, path: ca.key}]
          {{- range $purpose, $token := include "tiflow.tokens" . | fromYaml }}
          - secret:
              name: {{ quote $token.secret }}
              items: [{key: token, path: {{ $purpose }}}]
          {{- end }}
    {{- end }}
{{- end }}
{{- end }}
