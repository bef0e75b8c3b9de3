{{- if .Values.restore }}
{{- $name := .Release.Name }}
{{- $server := list . "server" -}}
# The StatefulSet finds this claim by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  labels:
    {{- include "sandkeeper.labels" $server | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- include "sandkeeper.claim" . | nindent 2 }}
---
# A pod for `cluster restore`, with the user, the credentials and the placement of a control node.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-restore
  labels:
    {{- include "sandkeeper.podLabels" (list . .Values.server.podLabels "restore") | nindent 4 }}
spec:
  {{- include "sandkeeper.pod" $server | nindent 2 }}
  {{- include "sandkeeper.restrictedPod" . | nindent 2 }}
  containers:
    - name: restore
      {{- include "sandkeeper.container" $server | nindent 6 }}
      {{- with .Values.server.storeCredentialsSecret | default .Values.storeCredentialsSecret }}
      envFrom:
        - secretRef: { name: {{ quote . }} }
      {{- end }}
      {{- include "sandkeeper.restrictedContainer" . | nindent 6 }}
      command: [tini, --, sleep, infinity]
      volumeMounts:
        - { name: data, mountPath: /data }
        - { name: tmp, mountPath: /tmp }
        {{- with .Values.server.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: data
      persistentVolumeClaim: { claimName: data-{{ $name }}-0 }
    - name: tmp
      emptyDir: {}
    {{- with .Values.server.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
