{{/* Refuses values that the installed release cannot take, before Helm changes anything. Takes the root context. */}}
{{- define "glimpse.checkUpgrade" -}}
{{- $name := include "glimpse.name" . }}
{{- $nodes := .Values.nodes }}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $installed := $statefulSet.spec }}

{{- /* The StatefulSet is absent while its volumes grow, and the ConfigMap of an older chart lacks the number. */}}
{{- $founders := dig "data" "founders" $nodes.founders (lookup "v1" "ConfigMap" .Release.Namespace $name) }}
{{- with $installed }}
{{- range (first .template.spec.containers).env }}
{{- if eq .name "FOUNDERS" }}
{{- $founders = len (splitList " " .value) }}
{{- end }}
{{- end }}
{{- end }}
{{- if ne (int $founders) (int $nodes.founders) }}
{{- fail (printf "nodes.founders cannot change: set it to %v, and add nodes with nodes.replicas" $founders) }}
{{- end }}

{{- /* An update stops the last pod even if another is down. Without a quorum, there is no service left to protect. */}}
{{- $ready := dig "status" "readyReplicas" 0 $statefulSet | int }}
{{- $pods := dig "spec" "replicas" 0 $statefulSet | int }}
{{- $restarts := ne (dig "metadata" "annotations" "checksum/pods" "" $statefulSet) (include "glimpse.podChecksum" .) }}
{{- if and $restarts (lt $ready $pods) (gt (mul 2 $ready) $pods) (not $nodes.restartWhileDown) }}
{{- fail (list
    (printf "Only %d of %d nodes are ready, and this upgrade would restart another, which can stop the cluster." $ready $pods)
    "Wait until all are ready. Until then, keep the chart's version, and change only nodes.replace or nodes.replicas."
    "If a node needs this upgrade in order to start, add --set nodes.restartWhileDown=true."
    | join "\n") }}
{{- end }}

{{- with $installed }}
{{- $size := (first .volumeClaimTemplates).spec.resources.requests.storage }}
{{- $old := include "glimpse.bytes" $size | float64 }}
{{- $new := include "glimpse.bytes" $nodes.storage.size | float64 }}
{{- if and $old (gt $new $old) }}
{{- $kubectl := printf "kubectl --namespace %s" $.Release.Namespace }}
{{- $patch := dict "spec" (dict "resources" (dict "requests" (dict "storage" $nodes.storage.size))) | toJson }}
{{- $steps := list "Kubernetes cannot enlarge the volumes through a StatefulSet. These commands stop no pod:" }}
{{- range until (int .replicas) }}
{{- $steps = append $steps (printf "%s patch pvc data-%s-%d --patch '%s'" $kubectl $name . $patch) }}
{{- end }}
{{- $steps = append $steps (printf "%s delete statefulset %s --cascade=orphan" $kubectl $name) }}
{{- fail (append $steps "Run them, and then repeat this upgrade." | join "\n") }}
{{- end }}
{{- end }}
{{- end }}

{{/* A checksum of the chart's version and the values that can change the nodes' pods. Takes the root context. */}}
{{- define "glimpse.podChecksum" -}}
{{- $nodes := omit .Values.nodes "replace" "replicas" "restartWhileDown" "service" "storage" }}
{{- $shared := omit .Values.AsMap "nodes" "edges" }}
{{- list .Chart.Version $shared $nodes (tpl .Values.nodes.config .) | toJson | sha256sum }}
{{- end }}

{{/* The bytes of a quantity, or 0 for another unit. Kubernetes rewrites quantities, for example 1024Gi as 1Ti. */}}
{{- define "glimpse.bytes" -}}
{{- $units := dict "" 1 "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $number := regexFind "^[0-9.]*" (toString .) }}
{{- mulf $number (get $units (trimPrefix $number (toString .))) }}
{{- end }}
