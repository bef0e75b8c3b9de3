{{- if .Values.gateway.enabled }}
{{- $name := .Release.Name }}
{{- $this := list . "gateway" }}
{{- $values := .Values.gateway }}
{{- include "sandkeeper.reserve" (list . "servers listen_metrics" "gateway") }}
{{- include "sandkeeper.reserveVolumes" (list . "config secret https" "gateway") }}
{{- $settings := dict "listen" "0.0.0.0:7603" "dns_listen" "off" }}
{{- range $key, $file := dict "ca_file" "ca.crt" "cert_file" "tls.crt" "key_file" "tls.key" "signing_key_file" "signing.key" }}
{{- $_ := set $settings $key (print "/etc/sandkeeper/secret/" $file) }}
{{- end }}
{{- if $values.httpsSecret }}
{{- $_ := merge $settings (dict "https_cert_file" "/etc/sandkeeper/https/tls.crt" "https_key_file" "/etc/sandkeeper/https/tls.key") }}
{{- end }}
{{- with $values.monitoringPort }}
{{- $_ := set $settings "listen_metrics" (print "0.0.0.0:" .) }}
{{- end }}
{{- if $values.settings.ssh_template }}
{{- $_ := set $settings "ssh_listen" "0.0.0.0:7604" }}
{{- end }}
{{- $config := mergeOverwrite $settings $values.settings | include "sandkeeper.toml" | trim -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-gateway
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
data:
  gateway.toml: |
    {{- $config | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-gateway
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
  {{- with $values.serviceAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $values.serviceType }}
  selector:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
  ports:
    {{- if $values.httpsSecret }}
    - { name: https, port: 443, targetPort: public }
    {{- else }}
    - { name: http, port: 80, targetPort: public }
    {{- end }}
    {{- if $values.settings.ssh_template }}
    - { name: ssh, port: 22, targetPort: ssh }
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-gateway
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
spec:
  replicas: {{ $values.replicas }}
  selector:
    matchLabels:
      {{- include "sandkeeper.labels" $this | nindent 6 }}
  template:
    metadata:
      {{- include "sandkeeper.podMetadata" (list . $values.monitoringPort $config "gateway") | nindent 6 }}
    spec:
      {{- include "sandkeeper.pod" $this | nindent 6 }}
      {{- include "sandkeeper.restrictedPod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds | default 60 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "sandkeeper.labels" $this | nindent 14 }}
      containers:
        - name: gateway
          {{- include "sandkeeper.container" $this | nindent 10 }}
          {{- include "sandkeeper.restrictedContainer" . | nindent 10 }}
          args:
            - gateway
            - --config=/etc/sandkeeper/config/gateway.toml
            - --servers={{ include "sandkeeper.addresses" (list . 7600) }}
          ports:
            - { name: public, containerPort: 7603 }
          {{- if $values.settings.ssh_template }}
            - { name: ssh, containerPort: 7604 }
          {{- end }}
          {{- with $values.monitoringPort }}
            - { name: monitoring, containerPort: {{ . }} }
          {{- include "sandkeeper.probes" $ | nindent 10 }}
          {{- else }}
          readinessProbe:
            tcpSocket: { port: public }
            periodSeconds: 5
          {{- end }}
          lifecycle:
            # New connections still arrive for a moment after the pod has left the Service.
            preStop:
              exec: { command: [sleep, "5"] }
          volumeMounts:
            - { name: config, mountPath: /etc/sandkeeper/config, readOnly: true }
            - { name: secret, mountPath: /etc/sandkeeper/secret, readOnly: true }
            {{- if $values.httpsSecret }}
            - { name: https, mountPath: /etc/sandkeeper/https, readOnly: true }
            {{- end }}
            {{- with $values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ $name }}-gateway }
        - name: secret
          # Mode 0440.
          secret: { secretName: {{ $values.tlsSecret | default (print $name "-gateway-tls") | quote }}, defaultMode: 288 }
        {{- with $values.httpsSecret }}
        - name: https
          secret: { secretName: {{ quote . }}, defaultMode: 288 }
        {{- end }}
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
