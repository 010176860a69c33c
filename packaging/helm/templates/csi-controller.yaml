{{- if .Values.csi.enabled }}
{{- $name := printf "%s-controller" .Release.Name }}
{{- $labels := include "quarry.labels" (list . "controller") }}
{{- $snapshots := .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: {{ quote .Release.Name }}}
spec: {attachRequired: false, fsGroupPolicy: File}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: {{ quote .Release.Name }}}
provisioner: {{ quote .Release.Name }}
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.csi.reclaimPolicy }}
{{- with .Values.csi.parameters }}
parameters: {{ toJson . }}
{{- end }}
mountOptions: {{ toJson .Values.csi.mountOptions }}
{{- if $snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: {{ quote .Release.Name }}}
driver: {{ quote .Release.Name }}
deletionPolicy: {{ .Values.csi.reclaimPolicy }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $name }}}
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, update, patch, delete]}
  - apiGroups: [""]
    resources: [persistentvolumeclaims, persistentvolumeclaims/status]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattachments, volumeattributesclasses]
    verbs: [get, list, watch]
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotcontents, volumesnapshotcontents/status]
    verbs: [get, list, watch, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
{{- range list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata: {name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ . }}, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }}}]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "quarry.pod" (list $ .Values.csi.controller) | nindent 6 }}
      serviceAccountName: {{ $name }}
      containers:
        - name: quarry
          args: [run, csi, controller, --endpoint=/tmp/csi.sock, --name={{ .Release.Name }}]
          {{- include "quarry.container" (list $ .Values.csi.controller) | nindent 10 }}
          {{- include "quarry.unprivileged" . | nindent 10 }}
          {{- include "quarry.mounts" . | nindent 10 }}
          readinessProbe: {exec: {command: [test, -S, /tmp/csi.sock]}, timeoutSeconds: 10}
        {{- range $sidecar, $image := .Values.csi.sidecars }}
        {{- if and $image (or $snapshots (ne $sidecar "snapshotter")) }}
        - name: {{ $sidecar }}
          image: {{ quote $image }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s]
          resources: {{ toJson ($.Values.csi.sidecarResources | default dict) }}
          {{- include "quarry.unprivileged" $ | nindent 10 }}
          volumeMounts: [{name: tmp, mountPath: /csi}]
        {{- end }}
        {{- end }}
      {{- include "quarry.volumes" (list . "csi") | nindent 6 }}
{{- end }}
