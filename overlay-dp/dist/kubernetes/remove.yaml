# Removes overlay-dp from every node. First move the pods to another network, as theirs ends here. Then:
#
#   kubectl delete -f overlay-dp.yaml
#   kubectl apply -f remove.yaml
#   kubectl -n kube-system rollout status daemonset/overlay-dp-remove
#   kubectl delete -f remove.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: overlay-dp-remove
  namespace: kube-system
  labels:
    app.kubernetes.io/name: overlay-dp-remove
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: overlay-dp-remove
  template:
    metadata:
      labels:
        app.kubernetes.io/name: overlay-dp-remove
    spec:
      hostNetwork: true
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      initContainers:
        - name: remove
          image: "overlay-dp:latest"
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            # The configuration first: nobody is to begin anything here any more.
            - |
              rm -f /host/net.d/10-overlay-dp.conflist
              overlay-dp detach --force
              rm -f /host/bin/overlay-dp
              if [ -w /host/lib/cni ]; then rm -f /host/lib/cni/overlay-dp; fi
          securityContext:
            privileged: true
          volumeMounts:
            - name: cni-bin
              mountPath: /host/bin
            - name: cni-lib
              mountPath: /host/lib
            - name: cni-conf
              mountPath: /host/net.d
            - name: run
              mountPath: /run
            - name: state
              mountPath: /var/lib
            - name: bpffs
              mountPath: /sys/fs/bpf
      containers:
        # Ready when all is removed.
        - name: done
          image: "overlay-dp:latest"
          imagePullPolicy: IfNotPresent
          command: [sleep, infinity]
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
            path: /run
        - name: state
          hostPath:
            path: /var/lib
        - name: bpffs
          hostPath:
            path: /sys/fs/bpf
# Generated from ../helm by 'cargo xtask manifests': 5837c62e30abb807
