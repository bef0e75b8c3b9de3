{{- $release := .Release.Name }}
{{- include "sandkeeper.reserve" (list . "name data_dir tls_dir join bootstrap_expect non_voter advertise_api advertise_peer" "server") }}
{{- include "sandkeeper.reserveVolumes" (list . "data config secret tls tmp" "server") }}
{{- $settings := dict "data_dir" "/data/server" "tls_dir" "/etc/sandkeeper/tls" }}
{{- $_ := merge $settings (dict "listen_api" "0.0.0.0:7600" "listen_peer" "0.0.0.0:7601" "listen_http" "0.0.0.0:7602") }}
{{- $config := mergeOverwrite $settings .Values.server.settings | include "sandkeeper.toml" | trim }}
{{- $components := list "server" }}
{{- $root := dict "Release" .Release "Chart" .Chart "Values" (deepCopy .Values) }}
{{- /* `helm upgrade --reuse-values` from an older chart leaves nonVoters unset. */}}
{{- if (.Values.nonVoters).replicas }}
{{- /* The name of a StatefulSet has at most 52 characters. */}}
{{- if gt (len $release) 42 }}
{{- fail "nonVoters.replicas needs a release name of at most 42 characters" }}
{{- end }}
{{- /* Non-voters have the voters' values, except for the Service's, because two load balancers cannot share an address. */}}
{{- $values := omit .Values.server "serviceAnnotations" }}
{{- $_ := set $values "serviceType" "ClusterIP" }}
{{- range $key, $value := .Values.nonVoters }}
{{- if $value }}
{{- $_ := set $values $key $value }}
{{- end }}
{{- end }}
{{- $_ := set $root.Values "non-voter" $values }}
{{- $components = append $components "non-voter" }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $release }}-server
  labels:
    {{- include "sandkeeper.labels" (list . "server") | nindent 4 }}
data:
  server.toml: |
    {{- $config | nindent 4 }}
{{- /* Voters and non-voters each get these objects. Their labels differ, so no selector matches both. */}}
{{- range $component := $components }}
{{- with $root }}
{{- $voters := eq $component "server" }}
{{- $name := ternary $release (print $release "-non-voter") $voters }}
{{- $this := list . $component }}
{{- $values := get .Values $component }}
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
      {{- include "sandkeeper.podMetadata" (list . 7602 $config $component) | nindent 6 }}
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
          {{- end }}
          {{- /* Non-voters only prefer machines without a voter. A requirement would also keep voters off their machines. */}}
          {{- $avoided := ternary (list) (list "server") $voters }}
          {{- if ne $values.antiAffinity "required" }}
          {{- $avoided = append $avoided $component }}
          {{- end }}
          {{- with $avoided }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range . }}
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "sandkeeper.labels" (list $root .) | nindent 20 }}
            {{- end }}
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
            - --advertise-api=$(POD_NAME).{{ include "sandkeeper.peers" $name }}:7600
            - --advertise-peer=$(POD_NAME).{{ include "sandkeeper.peers" $name }}:7601
            {{- if $voters }}
            - --bootstrap-expect={{ include "sandkeeper.founders" . }}
            {{- else }}
            - --non-voter
            {{- end }}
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
            {{- with $values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ $release }}-server }
        - name: secret
          # Mode 0440.
          secret: { secretName: {{ $values.tlsSecret | default (print $release "-server-tls") | quote }}, defaultMode: 288 }
        - name: tls
          emptyDir: { medium: Memory, sizeLimit: 4Mi }
        - name: tmp
          emptyDir: {}
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "sandkeeper.claim" . | nindent 8 }}
{{- end }}
{{- end }}
