{{- define "overlay-dp.image" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
{{- end }}

{{- define "overlay-dp.findAgent" -}}
find_agent() { pid=$(overlay-dp status --json 2>/dev/null | sed -n 's/^  "pid": \([0-9]*\).*/\1/p'); [ "$pid" ]; }
is_of_pod() { grep -qs -e --join-secret=overlay-dp-join "/proc/$pid/cmdline"; }
{{- end }}

{{- define "overlay-dp.cniMounts" -}}
- name: cni-bin
  mountPath: /host/bin
{{- if .Values.cni.optionalBinDir }}
- name: cni-lib
  mountPath: /host/lib
{{- end }}
- name: cni-conf
  mountPath: /host/net.d
{{- end }}

{{- define "overlay-dp.cniVolumes" -}}
- name: cni-bin
  hostPath:
    path: {{ .Values.cni.binDir | quote }}
    type: DirectoryOrCreate
{{- with .Values.cni.optionalBinDir }}
# The parent of {{ . }}, which can't be created where it is read-only.
- name: cni-lib
  hostPath:
    path: {{ dir . | quote }}
    type: DirectoryOrCreate
{{- end }}
- name: cni-conf
  hostPath:
    path: {{ .Values.cni.confDir | quote }}
    type: DirectoryOrCreate
{{- end }}
