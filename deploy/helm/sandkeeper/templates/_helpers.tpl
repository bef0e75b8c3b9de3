{{/* Templates that take a list expect the root context, and then the component: server, non-voter, agent, gateway or renewal. */}}

{{- define "sandkeeper.labels" -}}
app.kubernetes.io/name: sandkeeper
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* A pod's labels. Takes the root context, the value podLabels and the component. Selectors depend on the chart's own labels. */}}
{{- define "sandkeeper.podLabels" -}}
{{- $own := include "sandkeeper.labels" . }}
{{- $own }}
{{- range $key, $value := index . 1 }}
{{- if hasKey (fromYaml $own) $key }}
{{- fail (printf "the label %s in podLabels is set by the chart; remove it" $key) }}
{{- end }}
{{ quote $key }}: {{ quote $value }}
{{- end }}
{{- end }}

{{/* Rejects extra volumes that have the name of one of the chart's. Takes the root context, those names and the component. */}}
{{- define "sandkeeper.reserveVolumes" -}}
{{- range (get (first .).Values (last .)).extraVolumes }}
{{- if has .name (index $ 1 | splitList " ") }}
{{- fail (printf "the name %s in %s.extraVolumes is used by the chart; choose another" .name (last $)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The headless Service of the named StatefulSet. The namespace is filled in when a pod starts, so that kustomize can change it. */}}
{{- define "sandkeeper.peers" -}}
{{ . }}-peers.$(POD_NAMESPACE).svc
{{- end }}

{{/* How many pods form the cluster. Further pods only ever join it, so scaling changes no command line. */}}
{{- define "sandkeeper.founders" -}}
{{ min 3 (int .Values.server.replicas) }}
{{- end }}

{{/* The addresses of those pods. Takes the root context and a port. */}}
{{- define "sandkeeper.addresses" -}}
{{- $root := first . }}
{{- range $index := until (include "sandkeeper.founders" $root | int) }}
{{- if $index }},{{ end }}{{ $root.Release.Name }}-{{ $index }}.{{ include "sandkeeper.peers" $root.Release.Name }}:{{ last $ }}
{{- end }}
{{- end }}

{{/* Rejects the settings that the chart owns. Takes the root context, their keys and the component. */}}
{{- define "sandkeeper.reserve" -}}
{{- range $key := index . 1 | splitList " " }}
{{- if hasKey (get (first $).Values (last $)).settings $key }}
{{- fail (printf "%s.settings.%s is set by the chart; remove it" (last $) $key) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Settings as TOML. toToml would write the integers of a values file as floats. */}}
{{- define "sandkeeper.toml" -}}
{{- range $key, $value := . }}
{{- if kindIs "map" $value }}
{{- range $inner, $value := $value }}
{{ $key }}.{{ toJson $inner }} = {{ toJson $value }}
{{- end }}
{{- else }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* A pod's metadata. Takes the root context, the monitoring port, the settings files and the component. */}}
{{- define "sandkeeper.podMetadata" -}}
{{- $values := get (first .).Values (last .) }}
{{- $annotations := dict "checksum/config" (index . 2 | sha256sum) }}
{{- with index . 1 }}
{{- $_ := merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" (toString .)) }}
{{- end -}}
labels:
  {{- include "sandkeeper.podLabels" (list (first .) $values.podLabels (last .)) | nindent 2 }}
annotations:
  {{- mergeOverwrite $annotations $values.podAnnotations | toYaml | nindent 2 }}
{{- end }}

{{/* What the specs of all pods have in common. */}}
{{- define "sandkeeper.pod" -}}
{{- $values := get (first .).Values (last .) -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- if get $values $key }}
{{ pick $values $key | toYaml }}
{{- end }}
{{- end }}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* What all containers have in common. It ends with the list `env`, so a caller can add entries. */}}
{{- define "sandkeeper.container" -}}
{{- $root := first . }}
{{- $values := get $root.Values (last .) -}}
image: {{ printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
resources:
  {{- toYaml $values.resources | nindent 2 }}
env:
  - name: POD_NAME
    valueFrom: { fieldRef: { fieldPath: metadata.name } }
  - name: POD_NAMESPACE
    valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
  - name: SANDKEEPER_LOG_FORMAT
    value: {{ $root.Values.logFormat }}
  {{- with $values.env }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Probes of the monitoring port. A start may take 10 minutes, because a control node replays its log. */}}
{{- define "sandkeeper.probes" -}}
startupProbe:
  httpGet: { path: /healthz, port: monitoring }
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: { path: /healthz, port: monitoring }
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: { path: /readyz, port: monitoring }
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 2
{{- end }}

{{/* These two meet the Pod Security Standard "restricted". 10001 is the image's user. */}}
{{- define "sandkeeper.restrictedPod" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "sandkeeper.restrictedContainer" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The spec of a control node's volume claim. */}}
{{- define "sandkeeper.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.server.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.server.storage.size }}
{{- end }}
