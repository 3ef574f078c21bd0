{{- if .Values.metadata.mysql.enabled }}
{{- $mysql := include "tiflow.mysql" . }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $mysql).data | default dict }}
{{- $password := .Values.metadata.mysql.password | default (get $old "password" | b64dec) | default (randAlphaNum 24) }}
{{- $root := .Values.metadata.mysql.rootPassword | default (get $old "root-password" | b64dec) | default (randAlphaNum 24) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $mysql }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
  annotations:
    # `helm uninstall` keeps the volume of MySQL, so the next installation needs the same passwords
    helm.sh/resource-policy: keep
type: Opaque
stringData:
  password: {{ $password | quote }}
  root-password: {{ $root | quote }}
  url: mysql+pymysql://tiflow:{{ $password | urlquery }}@{{ $mysql }}:3306/tiflow
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $mysql }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: mysql
spec:
  clusterIP: None
  selector: {{- include "tiflow.selector" (list . "mysql") | nindent 4 }}
  ports:
    - {name: mysql, port: 3306, targetPort: mysql, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $mysql }}
  labels: {{- include "tiflow.labels" . | nindent 4 }}
    app.kubernetes.io/component: mysql
spec:
  serviceName: {{ $mysql }}
  replicas: 1
  selector:
    matchLabels: {{- include "tiflow.selector" (list . "mysql") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tiflow.labels" . | nindent 8 }}
        app.kubernetes.io/component: mysql
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: mysql
          image: {{ .Values.metadata.mysql.image }}
          imagePullPolicy: IfNotPresent
          env:
            - {name: MYSQL_DATABASE, value: tiflow}
            - {name: MYSQL_USER, value: tiflow}
            - name: MYSQL_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $mysql }}, key: password}}
            - name: MYSQL_ROOT_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $mysql }}, key: root-password}}
          ports:
            - {name: mysql, containerPort: 3306, protocol: TCP}
          readinessProbe:
            exec:
              command: [sh, -c, 'mysqladmin -h127.0.0.1 -utiflow -p"$MYSQL_PASSWORD" ping']
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            tcpSocket: {port: mysql}
            periodSeconds: 10
            failureThreshold: 6
          startupProbe:
            tcpSocket: {port: mysql}
            periodSeconds: 3
            failureThreshold: 100
          resources: {{- toYaml .Values.metadata.mysql.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/mysql, subPath: mysql}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.metadata.mysql.storage.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.metadata.mysql.storage.size }}}
{{- end }}
