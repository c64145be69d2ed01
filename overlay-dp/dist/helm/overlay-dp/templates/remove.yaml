{{- if .Values.remove }}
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
          {{- include "overlay-dp.image" . | nindent 10 }}
          command:
            - sh
            - -ec
            # The configuration first: nobody is to begin anything here any more.
            - |
              rm -f /host/net.d/10-overlay-dp.conflist
              overlay-dp detach --force
              rm -f /host/bin/overlay-dp
              {{- with .Values.cni.optionalBinDir }}
              if [ -w /host/lib/{{ base . }} ]; then rm -f /host/lib/{{ base . }}/overlay-dp; fi
              {{- end }}
          securityContext:
            privileged: true
          volumeMounts:
            {{- include "overlay-dp.cniMounts" . | nindent 12 }}
            - name: run
              mountPath: /run
            - name: state
              mountPath: /var/lib
            - name: bpffs
              mountPath: /sys/fs/bpf
      containers:
        # Ready when all is removed.
        - name: done
          {{- include "overlay-dp.image" . | nindent 10 }}
          command: [sleep, infinity]
      volumes:
        {{- include "overlay-dp.cniVolumes" . | nindent 8 }}
        - name: run
          hostPath:
            path: /run
        - name: state
          hostPath:
            path: /var/lib
        - name: bpffs
          hostPath:
            path: /sys/fs/bpf
{{- end }}
