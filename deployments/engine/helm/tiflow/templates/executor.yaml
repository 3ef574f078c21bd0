{{- range $group := include "tiflow.groups" . | fromYaml }}
{{- $it := dict "root" $ "name" .name "component" .component "values" $group "base" "tiflow.executorPod" }}
---
apiVersion: v1
kind: Service
metadata: {{- include "tiflow.metadata" $it | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tiflow.selector" (list $ .component) | nindent 4 }}
  ports:
    - {name: grpc, port: 10241, targetPort: grpc, protocol: TCP}
{{- include "tiflow.disruptionBudget" $it }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "tiflow.metadata" (set (omit $it "values") "annotations" .annotations) | nindent 2 }}
spec:
  serviceName: {{ .name }}
  {{- if not .autoscaling.enabled }}
  replicas: {{ int .replicas }}
  {{- end }}
  podManagementPolicy: Parallel
  updateStrategy: {{ toJson .updateStrategy }}
  selector:
    matchLabels: {{- include "tiflow.selector" (list $ .component) | nindent 6 }}
  template: {{- include "tiflow.pod" $it | nindent 4 }}
  {{- include "tiflow.storage" (list $ $group) | nindent 2 }}
{{- end }}

{{- define "tiflow.executorPod" }}
{{- $group := .values }}
{{- $shm := $group.shmSize }}
{{- range $group.extraVolumeMounts }}{{ if eq (clean (toString .mountPath)) "/dev/shm" }}{{ $shm = "" }}{{ end }}{{ end }}
{{- with .root }}
token: join
annotations:
  checksum/config: {{ include "tiflow.executorToml" (list . $group) | sha256sum | quote }}
container:
  name: executor
  args:
    - executor
    - --config=/config/executor.toml
    - --name=$(POD_NAME)
    - --join={{ include "tiflow.peers" . }}
    - --addr=0.0.0.0:10241
    - --advertise-addr=$(POD_NAME).{{ $group.name }}.{{ .Release.Namespace }}.svc:10241
    {{- if or (omit $group.labels "group") (not (include "tiflow.configures" (list $group "labels"))) }}
    {{- range $key, $value := $group.labels }}
    - {{ printf "--labels=%s=%v" $key $value | quote }}
    {{- end }}
    {{- end }}
    {{- if not (include "tiflow.configures" (list $group "resources")) }}
    {{- range $key, $value := $group.offered }}
    - {{ printf "--resources=%s=%s" $key (toJson $value | trimAll `"`) | quote }}
    {{- end }}
    {{- end }}
    {{- with ($group.dedicated).projects }}
    - --dedicated-projects={{ join "," . }}
    {{- end }}
    {{- with ($group.dedicated).label }}
    - --dedicated-label={{ . }}
    {{- end }}
    {{- with $group.taskUser }}
    - --sandbox-user={{ . }}
    {{- end }}
    {{- if .Values.serviceMonitor.executors }}
    - --http-addr=0.0.0.0:10251
    {{- end }}
    - --log-level={{ $group.logLevel }}
  env:
    - name: POD_NAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    # the executor ends its wait for tasks before Kubernetes kills it
    - {name: TIFLOW_STOP_LIMIT_SECONDS, value: "{{ int $group.terminationGracePeriodSeconds }}"}
    {{- with $group.processesPerUser }}
    # the entry point of the image sets this limit
    - {name: PROCESSES_PER_USER, value: "{{ int . }}"}
    {{- end }}
    # for tasks that submit jobs
    - {name: TIFLOW_MASTER_ADDRS, value: {{ include "tiflow.peers" . | quote }}}
  {{- if not $group.taskUser }}
    {{- /* in the image, both are /data, which then could not be hidden from tasks (docs/operate/sandbox.md) */}}
    {{- $hasHome := false }}
    {{- range $group.extraEnv }}{{ if eq .name "HOME" }}{{ $hasHome = true }}{{ end }}{{ end }}
    {{- if not $hasHome }}
    - {name: HOME, value: /tmp}
    {{- end }}
    {{- /* tasks run as the executor's user, so that user's tiflow settings must be hidden, too */}}
    - {name: XDG_CONFIG_HOME, value: /data/.config}
  workingDir: /
  {{- end }}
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
  {{- if $group.taskUser }}
  securityContext:
    capabilities: {add: [CHOWN, KILL, SETGID, SETUID]}
  {{- end }}
  volumeMounts:
    - {name: {{ $group.volume }}, mountPath: /data}
    {{- if $shm }}
    - {name: tiflow-shm, mountPath: /dev/shm}
    {{- end }}
    - {name: config, mountPath: /config, readOnly: true}
spec:
  {{- if $group.taskUser }}
  # Kubernetes gives capabilities only to root. fsGroup would make the join token readable by a group.
  {{- $common := omit (.Values.podSecurityContext | default dict) "runAsNonRoot" "fsGroup" "fsGroupChangePolicy" }}
  securityContext: {{ set (set $common "runAsUser" 0) "runAsGroup" 0 | toJson }}
  {{- end }}
  volumes:
    {{- with $shm }}
    - {name: tiflow-shm, emptyDir: {medium: Memory, sizeLimit: {{ quote . }}}}
    {{- end }}
    - name: config
      configMap:
        name: {{ include "tiflow.fullname" . }}-config
        # tasks can read this volume, and the settings of masters may contain passwords
        items: [{key: {{ $group.component }}.toml, path: executor.toml}]
{{- end }}
{{- end }}
