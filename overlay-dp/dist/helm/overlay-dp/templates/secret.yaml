{{- if not .Values.remove }}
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
  namespace: {{ .Values.namespace | quote }}
type: Opaque
{{- end }}
