{{- /*
The certificates for mutual TLS between the nodes. An upgrade reuses the CA and the certificates that exist, and issues
those of new pods. The CA's key has its own Secret, which no pod mounts. Like the volumes, both outlast the release.
*/}}
{{- if and .Values.nodes.enabled (not .Values.nodes.clusterTlsSecret) }}
{{- $name := include "glimpse.name" . }}
{{- $days := 3650 }}
{{- $oldCa := (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
{{- $ca := "" }}
{{- $files := dict }}
{{- if $oldCa }}
{{- $ca = buildCustomCert (get $oldCa "tls.crt") (get $oldCa "tls.key") }}
{{- $files = (lookup "v1" "Secret" .Release.Namespace (printf "%s-cluster" $name)).data | default dict }}
{{- else }}
{{- $ca = genCAWithKey "Glimpse cluster CA" $days (genPrivateKey "ecdsa") }}
{{- end }}
{{- $_ := set $files "ca.crt" (b64enc $ca.Cert) }}
{{- range until (int .Values.nodes.replicas) }}
{{- $pod := printf "%s-%d" $name . }}
{{- if not (hasKey $files (printf "%s.crt" $pod)) }}
{{- $issued := genSignedCertWithKey $pod nil (list $pod) $days $ca (genPrivateKey "ecdsa") }}
{{- $_ := set $files (printf "%s.crt" $pod) (b64enc $issued.Cert) }}
{{- $_ := set $files (printf "%s.key" $pod) (b64enc $issued.Key) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca
  labels: {{- include "glimpse.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-cluster
  labels: {{- include "glimpse.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data: {{- toYaml $files | nindent 2 }}
{{- end }}
