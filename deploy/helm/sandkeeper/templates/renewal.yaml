{{- /* `helm upgrade --reuse-values` from an older chart leaves renewCertificate unset. */}}
{{- if and .Values.gateway.enabled (ne (toString .Values.gateway.renewCertificate) "false") }}
{{- /* The name of a CronJob has at most 52 characters. */}}
{{- $name := print (trunc 44 .Release.Name | trimAll "-.") "-renewal" }}
{{- $secret := .Values.gateway.tlsSecret | default (print .Release.Name "-gateway-tls") }}
{{- /* The pod has the issuer's key, so it runs where control nodes may run. */}}
{{- $values := pick .Values.server "nodeSelector" "tolerations" }}
{{- $_ := set $values "serviceAccountName" $name }}
{{- $_ := set $values "resources" (dict "requests" (dict "cpu" "10m" "memory" "64Mi") "limits" (dict "cpu" "1" "memory" "256Mi")) }}
{{- $root := dict "Release" .Release "Chart" .Chart "Values" (set (pick .Values "image" "logFormat") "renewal" $values) }}
{{- $this := list $root "renewal" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ quote $secret }}], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }} }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
data:
  renew-certificate.sh: |
    {{- .Files.Get "files/renew-certificate.sh" | trim | nindent 4 | replace "\n    \n" "\n\n" }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
spec:
  schedule: "17 * * * *"
  # A job that is stuck does not block the next one.
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    metadata:
      labels:
        {{- include "sandkeeper.labels" $this | nindent 8 }}
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels:
            {{- include "sandkeeper.podLabels" (list . .Values.server.podLabels "renewal") | nindent 12 }}
        spec:
          {{- include "sandkeeper.pod" $this | nindent 10 }}
          {{- include "sandkeeper.restrictedPod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: renew
              {{- include "sandkeeper.container" $this | nindent 14 }}
                - name: SECRET
                  value: {{ quote $secret }}
              {{- include "sandkeeper.restrictedContainer" . | nindent 14 }}
              command: [sh, /etc/sandkeeper/input/renew-certificate.sh]
              volumeMounts:
                - { name: input, mountPath: /etc/sandkeeper/input, readOnly: true }
                - { name: tmp, mountPath: /tmp }
          volumes:
            - name: input
              projected:
                # Mode 0440.
                defaultMode: 288
                sources:
                  - configMap: { name: {{ $name }} }
                  - secret:
                      name: {{ .Values.server.tlsSecret | default (print .Release.Name "-server-tls") | quote }}
                      optional: true
                      items: [{ key: issuer.crt, path: issuer.crt }, { key: issuer.key, path: issuer.key }]
                  - secret:
                      name: {{ quote $secret }}
                      optional: true
                      items: [{ key: tls.crt, path: tls.crt }]
                  - serviceAccountToken: { path: token, expirationSeconds: 600 }
                  - configMap:
                      name: kube-root-ca.crt
                      items: [{ key: ca.crt, path: kubernetes.crt }]
            - name: tmp
              emptyDir: { medium: Memory, sizeLimit: 4Mi }
{{- end }}
