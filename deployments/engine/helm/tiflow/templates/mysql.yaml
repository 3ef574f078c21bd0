{{- with .Values.metadata.mysql }}
{{- if .enabled }}
{{- $mysql := include "tiflow.mysql" $ }}
{{- $it := dict "root" $ "name" $mysql "component" "mysql" "values" . "base" "tiflow.mysqlPod" }}
{{- if and .password .rootPassword }}
# `helm uninstall` keeps the volume of MySQL, so it also keeps the passwords.
apiVersion: v1
kind: Secret
metadata: {{- include "tiflow.metadata" (dict "root" $ "name" $mysql "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
type: Opaque
stringData:
  password: {{ quote .password }}
  root-password: {{ quote .rootPassword }}
  url: mysql+pymysql://tiflow:{{ urlquery .password | replace "+" "%20" }}@{{ $mysql }}:3306/tiflow
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "tiflow.metadata" $it | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "tiflow.selector" (list $ "mysql") | nindent 4 }}
  ports:
    - {name: mysql, port: 3306, targetPort: mysql, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "tiflow.metadata" (set (omit $it "values") "annotations" .annotations) | nindent 2 }}
spec:
  serviceName: {{ $mysql }}
  replicas: 1
  selector:
    matchLabels: {{- include "tiflow.selector" (list $ "mysql") | nindent 6 }}
  template: {{- include "tiflow.pod" $it | nindent 4 }}
  {{- include "tiflow.storage" (list $ .) | nindent 2 }}
{{- end }}
{{- end }}

{{- define "tiflow.mysqlPod" }}
{{- $secret := include "tiflow.mysqlSecret" .root | quote }}
container:
  name: mysql
  image: {{ include "tiflow.image" (list .root .values.image) | quote }}
  imagePullPolicy: {{ .values.imagePullPolicy }}
  env:
    - {name: MYSQL_DATABASE, value: tiflow}
    - {name: MYSQL_USER, value: tiflow}
    - name: MYSQL_PASSWORD
      valueFrom: {secretKeyRef: {name: {{ $secret }}, key: password}}
    - name: MYSQL_ROOT_PASSWORD
      valueFrom: {secretKeyRef: {name: {{ $secret }}, key: root-password}}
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
  securityContext: {readOnlyRootFilesystem: false}
  volumeMounts:
    - {name: data, mountPath: /var/lib/mysql, subPath: mysql}
spec:
  securityContext: {{ toJson .values.podSecurityContext }}
{{- end }}
