{{- if not .Values.remove }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ .Values.namespace | quote }}
  labels:
    # The agent is the node's network: it has the node's, and the capabilities below.
    pod-security.kubernetes.io/enforce: privileged
{{- end }}
