{{- if .Values.edges.enabled }}
{{- $name := printf "%s-edge" (include "glimpse.name" .) }}
{{- $edges := .Values.edges }}
{{- $labels := include "glimpse.labels" (list . "edge") }}
{{- $config := tpl $edges.config . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
data:
  glimpse.toml: {{ toJson $config }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  # A client reaches the edge on its own host.
  internalTrafficPolicy: Local
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: api, port: 9292, targetPort: api}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  {{- if not $edges.hostPath }}
  # A host's clients have no other edge, so the new pod starts first. Two pods cannot share a hostPath.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  {{- end }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ merge (dict "checksum/config" (sha256sum $config)) .Values.podAnnotations | toJson }}
    spec:
      {{- include "glimpse.pod" (list . $edges) | nindent 6 }}
      containers:
        - command: [glimpse, serve, --config, /etc/glimpse/config/glimpse.toml]
          {{- include "glimpse.container" (list . $edges) | nindent 10 }}
          env: {{- include "glimpse.env" . | nindent 12 }}
          volumeMounts: {{- include "glimpse.mounts" $edges | nindent 12 }}
      volumes:
        {{- include "glimpse.volumes" (list $name $edges) | nindent 8 }}
        {{- if $edges.hostPath }}
        - {name: data, hostPath: {path: {{ quote $edges.hostPath }}, type: Directory}}
        {{- else }}
        - {name: data, emptyDir: {}}
        {{- end }}
{{- end }}
