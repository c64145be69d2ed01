{{- if not .Values.remove }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: overlay-dp
  namespace: {{ .Values.namespace | quote }}
data:
  # As in the configuration below: nodes reach it also while they have no pod.
  network: {{ .Values.network.name | quote }}
  # No 'dns' among the capabilities: pods ask the cluster's DNS, as kubelet tells them.
  10-overlay-dp.conflist: |
    {
      "cniVersion": "1.0.0",
      "cniVersions": ["0.4.0", "1.0.0", "1.1.0"],
      "name": {{ .Values.network.name | toJson }},
      "plugins": [
        {
          "type": "overlay-dp",
          "network": {{ .Values.network.name | toJson }},
          "subnet": {{ .Values.network.subnet | toJson }},
          {{- with .Values.network.subnet6 }}
          "subnet6": {{ toJson . }},
          {{- end }}
          {{- if .Values.network.encrypted }}
          "encrypted": true,
          {{- end }}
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
{{- end }}
