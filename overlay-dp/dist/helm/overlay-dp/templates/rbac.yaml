{{- if not .Values.remove }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: overlay-dp
  namespace: {{ .Values.namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: overlay-dp
  namespace: {{ .Values.namespace | quote }}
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
  namespace: {{ .Values.namespace | quote }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: overlay-dp
subjects:
  - kind: ServiceAccount
    name: overlay-dp
    namespace: {{ .Values.namespace | quote }}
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
    namespace: {{ .Values.namespace | quote }}
{{- end }}
