{{- if .Values.agent.enabled }}
{{- $name := .Release.Name }}
{{- $this := list . "agent" }}
{{- $values := .Values.agent }}
{{- include "sandkeeper.reserve" (list . "agent_id data_dir tls_dir join_token_file servers host runtime containerd_address listen_http" "agent") }}
{{- include "sandkeeper.reserveVolumes" (list . "data networks containerd images devices cgroups config secret registry" "agent") }}
{{- if and $values.registrySecret (hasKey $values.settings "registry_config") }}
{{- fail "agent.registrySecret and agent.settings.registry_config are both set; choose one" }}
{{- end }}
{{- if and $values.tlsSecret $values.joinTokenSecret }}
{{- fail "agent.tlsSecret and agent.joinTokenSecret are both set; choose one" }}
{{- end }}
{{- $data := $values.dataDir | default (printf "/var/lib/%s-agent" $name) }}
{{- $runtime := $values.runtime | default "auto" }}
{{- if and (eq $runtime "auto") (toJson $values.settings | contains "runtime_class") }}
{{- $runtime = "containerd" }}
{{- end }}
{{- $settings := dict "data_dir" $data "runtime" (eq $runtime "containerd" | ternary "containerd" "oci") "containerd_address" $values.containerd.socket }}
{{- if and .Values.server.storeCredentialsSecret (not .Values.storeCredentialsSecret) }}
{{- $_ := set $settings "store_access" "relay" }}
{{- end }}
{{- if $values.joinTokenSecret }}
{{- $_ := set $settings "join_token_file" "/etc/sandkeeper/secret/token" }}
{{- else }}
{{- $_ := set $settings "tls_dir" "/etc/sandkeeper/secret" }}
{{- end }}
{{- $config := mergeOverwrite $settings $values.settings | include "sandkeeper.toml" | trim }}
{{- $script := .Files.Get "files/start-agent.sh" | trim -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-agent
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
data:
  agent.toml: |
    {{- $config | nindent 4 }}
  start-agent.sh: |
    {{- $script | nindent 4 | replace "\n    \n" "\n\n" }}
{{- if hasPrefix "system-" (default "" $values.priorityClassName) }}
---
# Some clusters admit pods of a system priority class only in a namespace that has a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ $name }}-agent
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
spec:
  hard: { pods: 100k }
  scopeSelector:
    matchExpressions:
      - { scopeName: PriorityClass, operator: In, values: [{{ quote $values.priorityClassName }}] }
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-agent
  labels:
    {{- include "sandkeeper.labels" $this | nindent 4 }}
spec:
  updateStrategy:
    type: {{ $values.updateStrategy }}
  selector:
    matchLabels:
      {{- include "sandkeeper.labels" $this | nindent 6 }}
  template:
    metadata:
      {{- include "sandkeeper.podMetadata" (list . $values.monitoringPort (print $config $script) "agent") | nindent 6 }}
    spec:
      {{- include "sandkeeper.pod" $this | nindent 6 }}
      # Sandboxes, their guards and their published ports belong to the machine, and outlive this pod.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: agent
          {{- include "sandkeeper.container" $this | nindent 10 }}
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: NODE_IP
              valueFrom: { fieldRef: { fieldPath: status.hostIP } }
          {{- if ne $runtime "containerd" }}
            # `agent image` finds the agent's store by this.
            - name: SANDKEEPER_DATA_DIR
              value: {{ quote $data }}
          {{- end }}
          {{- if eq $runtime "auto" }}
            - name: KEEP_RUNTIME_OF
              value: {{ quote $data }}
          {{- end }}
          {{- if $values.registrySecret }}
            # A variable and not a setting, so that `agent image pull` in this pod has the logins too.
            - name: SANDKEEPER_REGISTRY_CONFIG
              value: /etc/sandkeeper/registry/config.json
          {{- end }}
          {{- with .Values.storeCredentialsSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          securityContext: { privileged: true, runAsUser: 0, runAsGroup: 0 }
          command: [tini, -s, --, sh, /etc/sandkeeper/config/start-agent.sh]
          args:
            - agent
            - --config=/etc/sandkeeper/config/agent.toml
            - --servers={{ include "sandkeeper.peers" .Release.Name }}:7600
            - --host=$(NODE_IP)
          {{- with $values.monitoringPort }}
            - --listen-http=$(NODE_IP):{{ . }}
          ports:
            - { name: monitoring, containerPort: {{ . }} }
          {{- include "sandkeeper.probes" $ | nindent 10 }}
          {{- end }}
          # containerd gets these paths from the agent, so they must be the same as on the machine.
          volumeMounts:
            - { name: data, mountPath: {{ quote $data }}, mountPropagation: Bidirectional }
            - { name: networks, mountPath: /run/netns, mountPropagation: Bidirectional }
            {{- if ne $runtime "oci" }}
            - { name: containerd, mountPath: {{ dir $values.containerd.socket | quote }}, mountPropagation: HostToContainer }
            - { name: images, mountPath: {{ quote $values.containerd.root }}, mountPropagation: HostToContainer }
            {{- end }}
            - { name: devices, mountPath: /dev }
            - { name: cgroups, mountPath: /sys/fs/cgroup }
            - { name: config, mountPath: /etc/sandkeeper/config, readOnly: true }
            - { name: secret, mountPath: /etc/sandkeeper/secret, readOnly: true }
            {{- if $values.registrySecret }}
            # The kubelet would not update a file that is mounted with subPath.
            - { name: registry, mountPath: /etc/sandkeeper/registry, readOnly: true }
            {{- end }}
            {{- with $values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: data
          hostPath: { path: {{ quote $data }}, type: DirectoryOrCreate }
        - name: networks
          hostPath: { path: /run/netns, type: DirectoryOrCreate }
        {{- if ne $runtime "oci" }}
        - name: containerd
          hostPath: { path: {{ dir $values.containerd.socket | quote }}, type: DirectoryOrCreate }
        - name: images
          hostPath: { path: {{ quote $values.containerd.root }}, type: DirectoryOrCreate }
        {{- end }}
        # A container's own /dev lacks the loop devices that are created after its start.
        - name: devices
          hostPath: { path: /dev, type: Directory }
        # Otherwise a container may see only its own cgroup, which the agent must leave.
        - name: cgroups
          hostPath: { path: /sys/fs/cgroup, type: Directory }
        - name: config
          configMap: { name: {{ $name }}-agent }
        - name: secret
          # Mode 0400.
          {{- with $values.joinTokenSecret }}
          secret: { secretName: {{ quote . }}, defaultMode: 256, optional: true }
          {{- else }}
          secret: { secretName: {{ $values.tlsSecret | default (print $name "-agent-tls") | quote }}, defaultMode: 256 }
          {{- end }}
        {{- with $values.registrySecret }}
        - name: registry
          secret: { secretName: {{ quote . }}, defaultMode: 256, items: [{ key: .dockerconfigjson, path: config.json }] }
        {{- end }}
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
