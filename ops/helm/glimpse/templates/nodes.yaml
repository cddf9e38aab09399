{{- if .Values.nodes.enabled }}
{{- $name := include "glimpse.name" . }}
{{- $nodes := .Values.nodes }}
{{- $labels := include "glimpse.labels" (list . "node") }}
{{- $config := tpl $nodes.config . }}
{{- $domain := printf "%s-peers.%s.svc" $name .Release.Namespace }}
{{- if or (lt (int $nodes.founders) 1) (lt (int $nodes.replicas) (int $nodes.founders)) }}
{{- fail "nodes.founders must be at least 1, and at most nodes.replicas" }}
{{- end }}
{{- $members := list }}
{{- range until (int $nodes.replicas) }}
{{- $members = append $members (printf "%s-%d@%s-%d.%s:9393" $name . $name . $domain) }}
{{- end }}
{{- $founders := slice $members 0 (int $nodes.founders) }}
{{- include "glimpse.checkUpgrade" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
data:
  glimpse.toml: {{ toJson $config }}
  start-node.sh: {{ .Files.Get "files/start-node.sh" | toJson }}
  founders: {{ len $founders | quote }}
  # These must stay out of the pod template: a change there would restart a healthy node while another one is down.
  members: {{ join " " $members | quote }}
  replace: {{ join " " $nodes.replace | quote }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  type: {{ $nodes.service.type }}
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: api, port: {{ $nodes.service.port }}, targetPort: api}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached its peers.
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: peer, port: 9393}
    - {name: admin, port: 9295}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    checksum/pods: {{ include "glimpse.podChecksum" . | quote }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ $nodes.replicas }}
  # The first pod is not ready without a quorum, so the others must not wait for it. An update restarts one pod at a
  # time, but does not wait for a pod with a lower number that is already down.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ merge (dict "checksum/config" (sha256sum $config)) .Values.podAnnotations | toJson }}
    spec:
      {{- include "glimpse.pod" (list . $nodes) | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- $labels | nindent 20 }}
      containers:
        - command: [sh, /etc/glimpse/config/start-node.sh]
          {{- include "glimpse.container" (list . $nodes) | nindent 10 }}
          env:
            {{- include "glimpse.env" . | nindent 12 }}
            - {name: GLIMPSE_NODE__NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: GLIMPSE_CLUSTER__LISTEN, value: "0.0.0.0:9393"}
            - {name: GLIMPSE_CLUSTER__ADVERTISE, value: "$(GLIMPSE_NODE__NAME).{{ $domain }}:9393"}
            - {name: GLIMPSE_CLUSTER__TLS__CA, value: /etc/glimpse/cluster/ca.crt}
            - {name: GLIMPSE_CLUSTER__TLS__CERT, value: "/etc/glimpse/cluster/$(GLIMPSE_NODE__NAME).crt"}
            - {name: GLIMPSE_CLUSTER__TLS__KEY, value: "/etc/glimpse/cluster/$(GLIMPSE_NODE__NAME).key"}
            - {name: FOUNDERS, value: {{ join " " $founders | quote }}}
          volumeMounts:
            {{- include "glimpse.mounts" $nodes | nindent 12 }}
            - {name: cluster, mountPath: /etc/glimpse/cluster, readOnly: true}
      volumes:
        {{- include "glimpse.volumes" (list $name $nodes) | nindent 8 }}
        - name: cluster
          secret:
            secretName: {{ $nodes.clusterTlsSecret | default (printf "%s-cluster" $name) | quote }}
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $nodes.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $nodes.storage.size }}
{{- end }}
