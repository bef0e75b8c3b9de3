---
# Source: sandkeeper/templates/agent.yaml
# Some clusters admit pods of a system priority class only in a namespace that has a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: sandkeeper-agent
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: agent
spec:
  hard: { pods: 100k }
  scopeSelector:
    matchExpressions:
      - { scopeName: PriorityClass, operator: In, values: ["system-node-critical"] }
---
# Source: sandkeeper/templates/server.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sandkeeper
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: server
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: sandkeeper
      app.kubernetes.io/instance: "sandkeeper"
      app.kubernetes.io/component: server
---
# Source: sandkeeper/templates/renewal.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sandkeeper-renewal
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: renewal
automountServiceAccountToken: false
---
# Source: sandkeeper/templates/agent.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: sandkeeper-agent
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: agent
data:
  agent.toml: |
    containerd_address = "/run/containerd/containerd.sock"
    data_dir = "/var/lib/sandkeeper-agent"
    disk_reserve = "20%"
    runtime = "oci"
    tls_dir = "/etc/sandkeeper/secret"
  start-agent.sh: |
    #!/bin/sh
    # Starts an agent whose sandboxes outlive its pod.
    set -eu

    # The container runtime kills every process in a stopped container's cgroup. The guards that enforce the leases and
    # expiry times of sandboxes must survive that, so the agent leaves the cgroup before it starts any.
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        mkdir -p /sys/fs/cgroup/sandkeeper-agent
        echo $$ >/sys/fs/cgroup/sandkeeper-agent/cgroup.procs
    else
        for root in /sys/fs/cgroup/*/cgroup.procs; do
            echo $$ >"$root"
        done
    fi

    # An agent's ID is a DNS label. A node's name may have dots and be longer.
    id=$(echo "$NODE_NAME" | tr . -)
    if [ ${#id} -gt 63 ]; then
        id=$(echo "$id" | cut -c 1-54)-$(echo "$NODE_NAME" | sha256sum | cut -c 1-8)
    fi

    # An agent that has run without an image store of its own has its containers in containerd.
    if [ -n "${KEEP_RUNTIME_OF:-}" ]; then
        if [ -e "$KEEP_RUNTIME_OF/ledger" ] && [ ! -e "$KEEP_RUNTIME_OF/images" ]; then
            set -- "$@" --runtime containerd
        else
            install -d -m 0700 "$KEEP_RUNTIME_OF/images"
        fi
    fi

    # The parent, tini, stays in the container's cgroup. If it is killed, the agent must die too.
    exec setpriv --pdeathsig KILL sandkeeper "$@" --agent-id "$id"
---
# Source: sandkeeper/templates/gateway.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: sandkeeper-gateway
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: gateway
data:
  gateway.toml: |
    ca_file = "/etc/sandkeeper/secret/ca.crt"
    cert_file = "/etc/sandkeeper/secret/tls.crt"
    dns_listen = "off"
    key_file = "/etc/sandkeeper/secret/tls.key"
    listen = "0.0.0.0:7603"
    listen_metrics = "0.0.0.0:7607"
    signing_key_file = "/etc/sandkeeper/secret/signing.key"
---
# Source: sandkeeper/templates/renewal.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: sandkeeper-renewal
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: renewal
data:
  renew-certificate.sh: |
    #!/bin/sh
    # Renews the gateways' certificate in its Secret after two thirds of its lifetime, also if it has expired.
    # The key and the enrolment time stay the same, so a revoked certificate stays revoked.
    set -eu
    input=/etc/sandkeeper/input

    skip() {
        echo "$1"
        exit 0
    }

    [ -e "$input/tls.crt" ] || skip "the Secret $SECRET is missing or has no tls.crt, so there is nothing to renew"
    [ -e "$input/issuer.key" ] || skip "the control nodes have no issuer.key, so renew the certificate in $SECRET with your own CA"

    cd "$(mktemp -d)"
    # The checks and the renewal read this copy, which has exactly one certificate.
    cp "$input/tls.crt" current.crt
    openssl x509 -in current.crt -out leaf.crt
    # Otherwise, whoever can write the Secret could have any certificate signed.
    openssl verify -no_check_time -partial_chain -trusted "$input/issuer.crt" leaf.crt >/dev/null ||
        skip "the control nodes' issuer has not signed the certificate in $SECRET, so renew it with the CA that has"
    identity=$(sandkeeper tls show leaf.crt -o json | sed -n 's/.*"identity": *"\([^"]*\)".*/\1/p')
    case $identity in
        gateway/*) ;;
        *) skip "the certificate in $SECRET is not a gateway's, so renew it yourself" ;;
    esac

    field() { openssl x509 -in "$1" -noout "-$2" | cut -d = -f 2; }
    start=$(date -d "$(field leaf.crt startdate)" +%s)
    end=$(date -d "$(field leaf.crt enddate)" +%s)
    due=$((start + (end - start) * 2 / 3))
    [ "$(date +%s)" -ge "$due" ] || skip "the certificate of $identity is due for renewal on $(date -d "@$due")"

    # The second step of a rotation renews every certificate in a CA directory. This one has only the issuer and the certificate.
    for generation in 1 2; do
        install -D -m 0600 "$input/issuer.crt" "pki/ca/$generation/root.crt"
    done
    install -m 0600 "$input/issuer.crt" "$input/issuer.key" pki/ca/2
    echo 2 >pki/ca/current
    renewed=pki/$identity/tls.crt
    install -D -m 0600 leaf.crt "$renewed"
    sandkeeper tls rotate issue pki --force >/dev/null
    if cmp -s leaf.crt "$renewed"; then
        echo "error: the certificate of $identity was not renewed; issue a new one, and update $SECRET" >&2
        exit 1
    fi

    # The test fails if the Secret has changed since this pod started, because it may have another key by now.
    printf '[{"op": "test", "path": "/data/tls.crt", "value": "%s"}, {"op": "replace", "path": "/data/tls.crt", "value": "%s"}]' \
        "$(base64 -w 0 current.crt)" "$(base64 -w 0 "$renewed")" >patch.json
    printf 'Authorization: Bearer %s\n' "$(cat "$input/token")" >authorization
    # A successful response contains the Secret, so only an error is printed.
    if ! curl --silent --show-error --fail-with-body --max-time 60 --output response --cacert "$input/kubernetes.crt" \
        --request PATCH --header @authorization --header 'Content-Type: application/json-patch+json' --data-binary @patch.json \
        "https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$POD_NAMESPACE/secrets/$SECRET?fieldManager=sandkeeper-renewal"
    then
        echo "error: cannot update the Secret $SECRET: $(grep -s '"message":' response)" >&2
        exit 1
    fi
    echo "renewed the certificate of $identity until $(field "$renewed" enddate)"
---
# Source: sandkeeper/templates/server.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: sandkeeper-server
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: server
data:
  server.toml: |
    data_dir = "/data/server"
    listen_api = "0.0.0.0:7600"
    listen_http = "0.0.0.0:7602"
    listen_peer = "0.0.0.0:7601"
    tls_dir = "/etc/sandkeeper/tls"
---
# Source: sandkeeper/templates/renewal.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sandkeeper-renewal
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: renewal
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: ["sandkeeper-gateway-tls"], verbs: [patch] }
---
# Source: sandkeeper/templates/renewal.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sandkeeper-renewal
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: renewal
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: sandkeeper-renewal }
subjects:
  - { kind: ServiceAccount, name: sandkeeper-renewal }
---
# Source: sandkeeper/templates/gateway.yaml
apiVersion: v1
kind: Service
metadata:
  name: sandkeeper-gateway
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: gateway
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: gateway
  ports:
    - { name: http, port: 80, targetPort: public }
---
# Source: sandkeeper/templates/server.yaml
apiVersion: v1
kind: Service
metadata:
  name: sandkeeper-peers
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: server
spec:
  clusterIP: None
  # A node becomes ready only after it has found its peers.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: server
  ports:
    - { name: api, port: 7600, targetPort: api }
    - { name: peer, port: 7601, targetPort: peer }
    - { name: monitoring, port: 7602, targetPort: monitoring }
---
# Source: sandkeeper/templates/server.yaml
apiVersion: v1
kind: Service
metadata:
  name: sandkeeper
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: server
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: server
  ports:
    - { name: api, port: 7600, targetPort: api }
---
# Source: sandkeeper/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sandkeeper-agent
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: agent
spec:
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: sandkeeper
      app.kubernetes.io/instance: "sandkeeper"
      app.kubernetes.io/component: agent
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sandkeeper
        app.kubernetes.io/instance: "sandkeeper"
        app.kubernetes.io/component: agent
      annotations:
        checksum/config: ea1f70b18115fd4c1e31105334a178a61273ba7de9f4b5d4b7556fff034a9efe
        prometheus.io/port: "7606"
        prometheus.io/scrape: "true"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector:
        sandkeeper/agent: "true"
      tolerations:
      - key: sandkeeper/agent
        operator: Exists
      priorityClassName: system-node-critical
      # Sandboxes, their guards and their published ports belong to the machine, and outlive this pod.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: agent
          image: "sandkeeper:0.5.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: SANDKEEPER_LOG_FORMAT
              value: text
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: NODE_IP
              valueFrom: { fieldRef: { fieldPath: status.hostIP } }
            # `agent image` finds the agent's store by this.
            - name: SANDKEEPER_DATA_DIR
              value: "/var/lib/sandkeeper-agent"
            - name: KEEP_RUNTIME_OF
              value: "/var/lib/sandkeeper-agent"
          securityContext: { privileged: true, runAsUser: 0, runAsGroup: 0 }
          command: [tini, -s, --, sh, /etc/sandkeeper/config/start-agent.sh]
          args:
            - agent
            - --config=/etc/sandkeeper/config/agent.toml
            - --servers=sandkeeper-peers.$(POD_NAMESPACE).svc:7600
            - --host=$(NODE_IP)
            - --listen-http=$(NODE_IP):7606
          ports:
            - { name: monitoring, containerPort: 7606 }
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
          # containerd gets these paths from the agent, so they must be the same as on the machine.
          volumeMounts:
            - { name: data, mountPath: "/var/lib/sandkeeper-agent", mountPropagation: Bidirectional }
            - { name: networks, mountPath: /run/netns, mountPropagation: Bidirectional }
            - { name: containerd, mountPath: "/run/containerd", mountPropagation: HostToContainer }
            - { name: images, mountPath: "/var/lib/containerd", mountPropagation: HostToContainer }
            - { name: devices, mountPath: /dev }
            - { name: cgroups, mountPath: /sys/fs/cgroup }
            - { name: config, mountPath: /etc/sandkeeper/config, readOnly: true }
            - { name: secret, mountPath: /etc/sandkeeper/secret, readOnly: true }
      volumes:
        - name: data
          hostPath: { path: "/var/lib/sandkeeper-agent", type: DirectoryOrCreate }
        - name: networks
          hostPath: { path: /run/netns, type: DirectoryOrCreate }
        - name: containerd
          hostPath: { path: "/run/containerd", type: DirectoryOrCreate }
        - name: images
          hostPath: { path: "/var/lib/containerd", type: DirectoryOrCreate }
        # A container's own /dev lacks the loop devices that are created after its start.
        - name: devices
          hostPath: { path: /dev, type: Directory }
        # Otherwise a container may see only its own cgroup, which the agent must leave.
        - name: cgroups
          hostPath: { path: /sys/fs/cgroup, type: Directory }
        - name: config
          configMap: { name: sandkeeper-agent }
        - name: secret
          # Mode 0400.
          secret: { secretName: "sandkeeper-agent-tls", defaultMode: 256 }

---
# Source: sandkeeper/templates/gateway.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sandkeeper-gateway
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: gateway
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: sandkeeper
      app.kubernetes.io/instance: "sandkeeper"
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sandkeeper
        app.kubernetes.io/instance: "sandkeeper"
        app.kubernetes.io/component: gateway
      annotations:
        checksum/config: 3adced9b3d5babf07f03247cedb786692a360588a918a87bd43e2ea1288eaec5
        prometheus.io/port: "7607"
        prometheus.io/scrape: "true"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: sandkeeper
              app.kubernetes.io/instance: "sandkeeper"
              app.kubernetes.io/component: gateway
      containers:
        - name: gateway
          image: "sandkeeper:0.5.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: SANDKEEPER_LOG_FORMAT
              value: text
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          args:
            - gateway
            - --config=/etc/sandkeeper/config/gateway.toml
            - --servers=sandkeeper-0.sandkeeper-peers.$(POD_NAMESPACE).svc:7600,sandkeeper-1.sandkeeper-peers.$(POD_NAMESPACE).svc:7600,sandkeeper-2.sandkeeper-peers.$(POD_NAMESPACE).svc:7600
          ports:
            - { name: public, containerPort: 7603 }
            - { name: monitoring, containerPort: 7607 }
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
          lifecycle:
            # New connections still arrive for a moment after the pod has left the Service.
            preStop:
              exec: { command: [sleep, "5"] }
          volumeMounts:
            - { name: config, mountPath: /etc/sandkeeper/config, readOnly: true }
            - { name: secret, mountPath: /etc/sandkeeper/secret, readOnly: true }
      volumes:
        - name: config
          configMap: { name: sandkeeper-gateway }
        - name: secret
          # Mode 0440.
          secret: { secretName: "sandkeeper-gateway-tls", defaultMode: 288 }

---
# Source: sandkeeper/templates/server.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sandkeeper
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: server
spec:
  replicas: 3
  serviceName: sandkeeper-peers
  # No node is ready without a quorum, so none may wait for another to become ready.
  podManagementPolicy: Parallel
  # Gives agents time to reconnect before the next node stops. Older versions of Kubernetes ignore it with Parallel.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: sandkeeper
      app.kubernetes.io/instance: "sandkeeper"
      app.kubernetes.io/component: server
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sandkeeper
        app.kubernetes.io/instance: "sandkeeper"
        app.kubernetes.io/component: server
      annotations:
        checksum/config: 214d7fb4a41cf69ea90796e023707a7ae6b9ca96257b779e862d0ed1a143f489
        prometheus.io/port: "7602"
        prometheus.io/scrape: "true"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: sandkeeper
                  app.kubernetes.io/instance: "sandkeeper"
                  app.kubernetes.io/component: server
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: sandkeeper
              app.kubernetes.io/instance: "sandkeeper"
              app.kubernetes.io/component: server
      initContainers:
        # Builds a TLS directory of links. They follow changes of the Secret, and the node can replace the one to its
        # certificate when it renews that.
        - name: link-certificates
          image: "sandkeeper:0.5.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: SANDKEEPER_LOG_FORMAT
              value: text
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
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
          image: "sandkeeper:0.5.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: SANDKEEPER_LOG_FORMAT
              value: text
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          args:
            - server
            - --config=/etc/sandkeeper/config/server.toml
            - --name=$(POD_NAME)
            - --advertise-api=$(POD_NAME).sandkeeper-peers.$(POD_NAMESPACE).svc:7600
            - --advertise-peer=$(POD_NAME).sandkeeper-peers.$(POD_NAMESPACE).svc:7601
            - --bootstrap-expect=3
            - --join=sandkeeper-0.sandkeeper-peers.$(POD_NAMESPACE).svc:7601,sandkeeper-1.sandkeeper-peers.$(POD_NAMESPACE).svc:7601,sandkeeper-2.sandkeeper-peers.$(POD_NAMESPACE).svc:7601
          ports:
            - { name: api, containerPort: 7600 }
            - { name: peer, containerPort: 7601 }
            - { name: monitoring, containerPort: 7602 }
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
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: config, mountPath: /etc/sandkeeper/config, readOnly: true }
            - { name: secret, mountPath: /etc/sandkeeper/secret, readOnly: true }
            - { name: tls, mountPath: /etc/sandkeeper/tls }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          configMap: { name: sandkeeper-server }
        - name: secret
          # Mode 0440.
          secret: { secretName: "sandkeeper-server-tls", defaultMode: 288 }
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
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi

---
# Source: sandkeeper/templates/renewal.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: sandkeeper-renewal
  labels:
    app.kubernetes.io/name: sandkeeper
    app.kubernetes.io/instance: "sandkeeper"
    app.kubernetes.io/component: renewal
spec:
  schedule: "17 * * * *"
  # A job that is stuck does not block the next one.
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/name: sandkeeper
        app.kubernetes.io/instance: "sandkeeper"
        app.kubernetes.io/component: renewal
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels:
            app.kubernetes.io/name: sandkeeper
            app.kubernetes.io/instance: "sandkeeper"
            app.kubernetes.io/component: renewal
        spec:
          automountServiceAccountToken: false
          enableServiceLinks: false
          serviceAccountName: sandkeeper-renewal
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: { type: RuntimeDefault }
          restartPolicy: Never
          containers:
            - name: renew
              image: "sandkeeper:0.5.0"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              resources:
                limits:
                  cpu: "1"
                  memory: 256Mi
                requests:
                  cpu: 10m
                  memory: 64Mi
              env:
                - name: POD_NAME
                  valueFrom: { fieldRef: { fieldPath: metadata.name } }
                - name: POD_NAMESPACE
                  valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
                - name: SANDKEEPER_LOG_FORMAT
                  value: text
                - name: SECRET
                  value: "sandkeeper-gateway-tls"
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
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
                  - configMap: { name: sandkeeper-renewal }
                  - secret:
                      name: "sandkeeper-server-tls"
                      optional: true
                      items: [{ key: issuer.crt, path: issuer.crt }, { key: issuer.key, path: issuer.key }]
                  - secret:
                      name: "sandkeeper-gateway-tls"
                      optional: true
                      items: [{ key: tls.crt, path: tls.crt }]
                  - serviceAccountToken: { path: token, expirationSeconds: 600 }
                  - configMap:
                      name: kube-root-ca.crt
                      items: [{ key: ca.crt, path: kubernetes.crt }]
            - name: tmp
              emptyDir: { medium: Memory, sizeLimit: 4Mi }
