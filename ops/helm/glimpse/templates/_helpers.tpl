{{/* The name of the release's objects. It leaves room for suffixes and for the StatefulSet's revision hash. */}}
{{- define "glimpse.name" -}}
{{- ternary .Release.Name (printf "%s-glimpse" .Release.Name) (contains "glimpse" .Release.Name)
    | trunc 48 | trimSuffix "-" -}}
{{- end }}

{{/* The labels that select the pods of a component. Takes the list of the root context and the component. */}}
{{- define "glimpse.labels" -}}
app.kubernetes.io/name: glimpse
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The pod settings that nodes and edges share. Takes the list of the root context and the component's values. */}}
{{- define "glimpse.pod" -}}
{{- $values := (first .).Values -}}
# Kubernetes would set variables such as GLIMPSE_SERVICE_HOST, which Glimpse rejects as unknown keys.
enableServiceLinks: false
automountServiceAccountToken: false
# Kubernetes counts the 10 seconds of the preStop hook against this period. Its own default is 30.
terminationGracePeriodSeconds: {{ add 10 (dig "terminationGracePeriodSeconds" 30 $values.AsMap) }}
securityContext: {{ toJson $values.podSecurityContext }}
imagePullSecrets: {{ toJson $values.image.pullSecrets }}
nodeSelector: {{ toJson (last .).nodeSelector }}
tolerations: {{ toJson (last .).tolerations }}
{{- end }}

{{/* The settings of every container. Takes the root context. */}}
{{- define "glimpse.image" -}}
name: glimpse
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{/* The container settings that nodes and edges share. Takes the same list as "glimpse.pod". */}}
{{- define "glimpse.container" -}}
{{ include "glimpse.image" (first .) }}
resources: {{ toJson (last .).resources }}
ports:
  - {name: api, containerPort: 9292}
  - {name: admin, containerPort: 9295}
# Kubernetes sends new connections to a terminating pod until each host has seen the change of the Service's endpoints.
lifecycle:
  preStop:
    exec: {command: [sleep, "10"]}
# Allows an hour for the recovery of a large registry.
startupProbe:
  httpGet: {path: /live, port: admin}
  periodSeconds: 2
  failureThreshold: 1800
livenessProbe:
  httpGet: {path: /live, port: admin}
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: "/ready?faults=all", port: admin}
  periodSeconds: 5
  timeoutSeconds: 3
{{- end }}

{{- define "glimpse.env" -}}
- {name: GLIMPSE_NODE__DATA_DIR, value: /var/lib/glimpse/glimpse-data}
- {name: GLIMPSE_API__LISTEN, value: "0.0.0.0:9292"}
- {name: GLIMPSE_ADMIN__LISTEN, value: "0.0.0.0:9295"}
{{- end }}

{{/* Takes the component's values. */}}
{{- define "glimpse.mounts" -}}
- {name: data, mountPath: /var/lib/glimpse}
- {name: tmp, mountPath: /tmp}
- {name: config, mountPath: /etc/glimpse/config, readOnly: true}
{{- if .secret }}
- {name: secrets, mountPath: /etc/glimpse/secrets, readOnly: true}
{{- end }}
{{- end }}

{{/* Takes the list of the ConfigMap's name and the component's values. */}}
{{- define "glimpse.volumes" -}}
- {name: tmp, emptyDir: {}}
- {name: config, configMap: {name: {{ first . }}}}
{{- with (last .).secret }}
- {name: secrets, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
{{- end }}
{{- end }}
