{{- /*
Before an upgrade, a Job runs `glimpse check` of the new image on each new configuration. If it fails, Helm changes
nothing. Otherwise the update would replace a running pod with one that cannot start.
*/}}
{{- range $component := list "nodes" "edges" }}
{{- $values := get $.Values $component }}
{{- if $values.enabled }}
{{- $name := printf "%s-check-%s" (include "glimpse.name" $) $component }}
{{- $labels := include "glimpse.labels" (list $ "check") }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  glimpse.toml: {{ tpl $values.config $ | toJson }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    # A failed Job stays, because its log names the problem.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "glimpse.pod" (list $ $values) | nindent 6 }}
      restartPolicy: Never
      containers:
        - command: [timeout, "60", glimpse, check, --config, /etc/glimpse/config/glimpse.toml]
          {{- include "glimpse.image" $ | nindent 10 }}
          resources: {requests: {cpu: 100m, memory: 128Mi}}
          env: {{- include "glimpse.env" $ | nindent 12 }}
          volumeMounts: {{- include "glimpse.mounts" $values | nindent 12 }}
      volumes:
        {{- include "glimpse.volumes" (list $name $values) | nindent 8 }}
        - {name: data, emptyDir: {}}
{{- end }}
{{- end }}
