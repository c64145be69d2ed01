# Pods on an overlay-dp network, on every node of a Kubernetes cluster:
#
#   kubectl apply -f overlay-dp.yaml
#
# Before that, set the image, and the pods' subnet below if the cluster's range is not 10.244.0.0/16. The
# Containerfile beside this file builds the image.
apiVersion: v1
kind: Namespace
metadata:
  name: "overlay-dp"
  labels:
    # The agent is the node's network: it has the node's, and the capabilities below.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: overlay-dp
  namespace: "overlay-dp"
---
# Where nodes join. The first one makes the overlay cluster, and fills this in. To join one that there is
# already, say so yourself, with what 'overlay-dp token show' prints there:
#
#   stringData:
#     address: 172.31.1.5
#     token: OVTKN-1-…
apiVersion: v1
kind: Secret
metadata:
  name: overlay-dp-join
  namespace: "overlay-dp"
type: Opaque
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: overlay-dp
  namespace: "overlay-dp"
data:
  # As in the configuration below: nodes reach it also while they have no pod.
  network: "uber-net"
  # No 'dns' among the capabilities: pods ask the cluster's DNS, as kubelet tells them.
  10-overlay-dp.conflist: |
    {
      "cniVersion": "1.0.0",
      "cniVersions": ["0.4.0", "1.0.0", "1.1.0"],
      "name": "uber-net",
      "plugins": [
        {
          "type": "overlay-dp",
          "network": "uber-net",
          "subnet": "10.244.0.0/16",
          "capabilities": {
            "aliases": true,
            "ips": true,
            "mac": true,
            "portMappings": true,
            "bandwidth": true
          }
        }
      ]
    }
---
# Hosts go with their nodes, podCIDRs are checked, and NetworkPolicy objects are enforced.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: overlay-dp
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  # For 'overlay-dp trace' to a ClusterIP.
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: overlay-dp
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: overlay-dp
subjects:
  - kind: ServiceAccount
    name: overlay-dp
    namespace: "overlay-dp"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: overlay-dp
  namespace: "overlay-dp"
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [overlay-dp-join]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: overlay-dp
  namespace: "overlay-dp"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: overlay-dp
subjects:
  - kind: ServiceAccount
    name: overlay-dp
    namespace: "overlay-dp"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: overlay-dp
  namespace: "overlay-dp"
  labels:
    app.kubernetes.io/name: overlay-dp
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: overlay-dp
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # Encrypted traffic needs an agent, so the next pod starts beside the old one.
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: overlay-dp
      annotations:
        # Only a new pod installs a changed configuration.
        checksum/network: "ea2d582051dc397b84b7620bf8a77d48f9c9790a999560a208115520a2ec5163"
    spec:
      hostNetwork: true
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      serviceAccountName: overlay-dp
      # What is stopped or updated leaves the data path running, and the next agent takes it over.
      terminationGracePeriodSeconds: 30
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        # Before there is a network no node is ready.
        - operator: Exists
      initContainers:
        - name: install
          image: "overlay-dp:latest"
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            # Whole or not at all: a runtime may look at any time. The configuration comes last, as
            # it makes the node ready.
            - |
              install_in() {
                cp /usr/bin/overlay-dp $1/.overlay-dp.new
                mv -f $1/.overlay-dp.new $1/overlay-dp
              }
              install_in /host/bin
              if [ -w /host/lib/cni ]; then install_in /host/lib/cni; fi
              cp /config/10-overlay-dp.conflist /host/net.d/.overlay-dp.new
              mv -f /host/net.d/.overlay-dp.new /host/net.d/10-overlay-dp.conflist
          volumeMounts:
            - name: cni-bin
              mountPath: /host/bin
            - name: cni-lib
              mountPath: /host/lib
            - name: cni-conf
              mountPath: /host/net.d
            - name: config
              mountPath: /config
              readOnly: true
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: ["ALL"]
      containers:
        - name: agent
          image: "overlay-dp:latest"
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            # At its first start, a pod ends the agent of the pod that it replaces. Kubernetes then goes
            # on to the next node, even if the new agent fails. So it first waits until all hosts have
            # had agents for ten seconds. A node that has an agent as a systemd unit keeps it.
            - |
              find_agent() { pid=$(overlay-dp status --json 2>/dev/null | sed -n 's/^  "pid": \([0-9]*\).*/\1/p'); [ "$pid" ]; }
              is_of_pod() { grep -qs -e --join-secret=overlay-dp-join "/proc/$pid/cmdline"; }
              calm=0
              while [ ! -e /pod/started ] && find_agent && is_of_pod; do
                calm=$((calm + 1))
                if overlay-dp host ls --json | grep '"state":' | grep -qvE 'alive|suspect'; then
                  echo "waiting: a host's agent is down (overlay-dp host ls); delete the old pod to go on"
                  calm=0; sleep 2
                elif [ "$calm" -le 10 ]; then sleep 1
                else kill "$pid"; timeout 30 tail -s 0.005 --pid="$pid" -f /dev/null; break
                fi
              done
              touch /pod/started
              while overlay-dp status >/dev/null 2>&1; do sleep 10; done
              exec "$@"
            - agent
            # What the systemd unit leaves the agent, and IPC_LOCK: a pod can't say how much memory
            # its AF_XDP socket may lock.
            - setpriv
            - --no-new-privs
            - --inh-caps=-all
            - --ambient-caps=-all
            - --bounding-set=-all,+net_admin,+net_raw,+net_bind_service,+sys_admin,+sys_ptrace,+setgid,+setpcap,+ipc_lock
            - /usr/bin/overlay-dp
            - attach
            - --on-exit=keep
            - --join-secret=overlay-dp-join
            - --host-name=$(NODE)
            - --connect=$(NETWORK)
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: NETWORK
              valueFrom:
                configMapKeyRef:
                  name: overlay-dp
                  key: network
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                # If another pod's agent counted, a broken version would spread to all nodes.
                - |
                  find_agent() { pid=$(overlay-dp status --json 2>/dev/null | sed -n 's/^  "pid": \([0-9]*\).*/\1/p'); [ "$pid" ]; }
                  is_of_pod() { grep -qs -e --join-secret=overlay-dp-join "/proc/$pid/cmdline"; }
                  find_agent && { [ "/proc/$pid/ns/mnt" -ef /proc/self/ns/mnt ] || ! is_of_pod; }
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 250m
              memory: 128Mi
          securityContext:
            # Not for capabilities, see above: other pods have /proc/sys read-only, where interfaces
            # are set up, and may not enter namespaces.
            privileged: true
          volumeMounts:
            # The plugin, which the runtime calls on the host, asks the agent on its socket.
            - name: run
              mountPath: /run/overlay-dp
            - name: state
              mountPath: /var/lib/overlay-dp
            - name: bpffs
              mountPath: /sys/fs/bpf
              mountPropagation: Bidirectional
            # Namespaces that the runtime makes after the agent has started.
            - name: netns
              mountPath: /run/netns
              mountPropagation: HostToContainer
            - name: pod
              mountPath: /pod
      volumes:
        - name: cni-bin
          hostPath:
            path: "/opt/cni/bin"
            type: DirectoryOrCreate
        # The parent of /usr/lib/cni, which can't be created where it is read-only.
        - name: cni-lib
          hostPath:
            path: "/usr/lib"
            type: DirectoryOrCreate
        - name: cni-conf
          hostPath:
            path: "/etc/cni/net.d"
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: /run/overlay-dp
            type: DirectoryOrCreate
        - name: state
          hostPath:
            path: /var/lib/overlay-dp
            type: DirectoryOrCreate
        - name: bpffs
          hostPath:
            path: /sys/fs/bpf
            type: Directory
        - name: netns
          hostPath:
            path: /run/netns
            type: DirectoryOrCreate
        - name: pod
          emptyDir: {}
        - name: config
          configMap:
            name: overlay-dp
# Generated from ../helm by 'cargo xtask manifests': 1b6deeb3c9df4edd
