{{- if .Values.csi.enabled }}
{{- $kubelet := clean .Values.csi.kubeletDir }}
{{- $sockets := printf "%s/plugins/%s" $kubelet .Release.Name }}
{{- range $part := list "node" "mounter" }}
{{- $labels := include "quarry.labels" (list $ $part) }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $.Release.Name }}-{{ $part }}, labels: {{ $labels }}}
spec:
  {{- if eq $part "mounter" }}
  # A restart ends the node's mounts. Delete the pod after draining its node.
  updateStrategy: {type: OnDelete}
  {{- end }}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "quarry.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: quarry
          args:
            - client
            - /kubernetes
            - csi
            - {{ $part }}
            - --endpoint={{ $sockets }}/{{ $part }}.sock
            {{- if eq $part "node" }}
            - --name={{ $.Release.Name }}
            - --node-id=$(NODE)
            - --mounter={{ $sockets }}/mounter.sock
            - --register={{ $kubelet }}/plugins_registry/{{ $.Release.Name }}.sock
            {{- end }}
          {{- include "quarry.container" $ | nindent 10 }}
          securityContext: {privileged: true, runAsNonRoot: false, runAsUser: 0, runAsGroup: 0}
          {{- include "quarry.mounts" $ | nindent 10 }}
            - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
      {{- include "quarry.volumes" (list $ "csi") | nindent 6 }}
        - {name: kubelet, hostPath: {path: {{ $kubelet }}, type: Directory}}
{{- end }}
{{- end }}
