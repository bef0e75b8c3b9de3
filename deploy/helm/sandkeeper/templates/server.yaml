{{- $name := .Release.Name }}
{{- $this := list . "server" }}
{{- $values := .Values.server }}
{{- include "sandkeeper.reserve" (list . "name data_dir tls_dir join bootstrap_expect advertise_api advertise_peer" "server") }}
{{- $settings := dict "data_dir" "/data/server" "tls_dir" "/etc/sandkeeper/tls" }}
{{- $_ := merge $settings (dict "listen_api" "0.0.0.0:7600" "listen_peer" "0.0.0.0:7601" "listen_http" "0.0.0.0:7602") }}
{{- $config := mergeOverwrite $settings $values.settings | include "sandkeeper.toml" | trim -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-server
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
data:
  server.toml: |
    {{- $config | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has found its peers.
  publishNotReadyAddresses: true
  selector:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
  ports:
    - { name: api, port: 7600, targetPort: api }
    - { name: peer, port: 7601, targetPort: peer }
    - { name: monitoring, port: 7602, targetPort: monitoring }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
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
    - { name: api, port: 7600, targetPort: api }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "sandkeeper.labels" $this | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
spec:
  replicas: {{ $values.replicas }}
  serviceName: {{ $name }}-peers
  # No node is ready without a quorum, so none may wait for another to become ready.
  podManagementPolicy: Parallel
  # Gives agents time to reconnect before the next node stops. Older versions of Kubernetes ignore it with Parallel.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "sandkeeper.labels" $this | nindent 6 }}
  template:
    metadata:
      {{- include "sandkeeper.podMetadata" (list . 7602 $config "server") | nindent 6 }}
    spec:
      {{- include "sandkeeper.pod" $this | nindent 6 }}
      {{- include "sandkeeper.restrictedPod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq $values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "sandkeeper.labels" $this | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "sandkeeper.labels" $this | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "sandkeeper.labels" $this | nindent 14 }}
      initContainers:
        # Builds a TLS directory of links. They follow changes of the Secret, and the node can replace the one to its
        # certificate when it renews that.
        - name: link-certificates
          {{- include "sandkeeper.container" $this | nindent 10 }}
          {{- include "sandkeeper.restrictedContainer" . | nindent 10 }}
          command: [sh, -ec]
          args:
            - |
              from=/etc/sandkeeper/secret
              if [ ! -e "$from/$POD_NAME.crt" ]; then
                echo "error: the TLS Secret has no $POD_NAME.crt; issue a certificate for node/$POD_NAME and add it" >&2
                exit 1
              fi
              cd /etc/sandkeeper/tls
              ln -sf "$from/ca.crt" "$from/issuer.crt" "$from/issuer.key" "$from/secrets.key" .
              ln -sf "$from/$POD_NAME.crt" tls.crt
              ln -sf "$from/$POD_NAME.key" tls.key
          volumeMounts:
            - { name: secret, mountPath: /etc/sandkeeper/secret, readOnly: true }
            - { name: tls, mountPath: /etc/sandkeeper/tls }
      containers:
        - name: server
          {{- include "sandkeeper.container" $this | nindent 10 }}
          {{- with $values.storeCredentialsSecret | default .Values.storeCredentialsSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          {{- include "sandkeeper.restrictedContainer" . | nindent 10 }}
          args:
            - server
            - --config=/etc/sandkeeper/config/server.toml
            - --name=$(POD_NAME)
            - --advertise-api=$(POD_NAME).{{ include "sandkeeper.peers" . }}:7600
            - --advertise-peer=$(POD_NAME).{{ include "sandkeeper.peers" . }}:7601
            - --bootstrap-expect={{ include "sandkeeper.founders" . }}
            - --join={{ include "sandkeeper.addresses" (list . 7601) }}
          ports:
            - { name: api, containerPort: 7600 }
            - { name: peer, containerPort: 7601 }
            - { name: monitoring, containerPort: 7602 }
          {{- include "sandkeeper.probes" . | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: config, mountPath: /etc/sandkeeper/config, readOnly: true }
            - { name: secret, mountPath: /etc/sandkeeper/secret, readOnly: true }
            - { name: tls, mountPath: /etc/sandkeeper/tls }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          configMap: { name: {{ $name }}-server }
        - name: secret
          # Mode 0440.
          secret: { secretName: {{ $values.tlsSecret | default (print $name "-server-tls") | quote }}, defaultMode: 288 }
        - name: tls
          emptyDir: { medium: Memory, sizeLimit: 4Mi }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "sandkeeper.claim" . | nindent 8 }}
