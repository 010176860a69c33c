{{- if .Values.csi.enabled }}
{{- $kubelet := clean .Values.csi.kubeletDir }}
{{- $sockets := printf "%s/plugins/%s" $kubelet .Release.Name }}
{{- $account := printf "%s-node" .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $account }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $account }}}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $account }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $account }}}
subjects: [{kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote .Release.Namespace }}}]
{{- range $part := list "node" "mounter" }}
{{- $labels := include "quarry.labels" (list $ $part) }}
{{- $values := dict "priorityClassName" "system-node-critical" "nodeSelector" (dict "kubernetes.io/os" "linux") "tolerations" (list (dict "operator" "Exists")) }}
{{- range $key, $value := get $.Values.csi $part | default dict }}
{{- $_ := set $values $key $value }}
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $.Release.Name }}-{{ $part }}, labels: {{ $labels }}}
spec:
  {{- if eq $part "mounter" }}
  # The old pod stays until the new one has taken over all mounts, including those that were just starting.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  {{- end }}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata:
      labels: {{ $labels }}
      # The pods that the autoscaler evicts still need their volumes unmounted.
      annotations: {cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"}
    spec:
      {{- include "quarry.pod" (list $ $values) | nindent 6 }}
      serviceAccountName: {{ $account }}
      automountServiceAccountToken: {{ eq $part "node" }}
      {{- if eq $part "mounter" }}
      # Mounts outlive this pod, and so cannot use its namespaces.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      containers:
        - name: quarry
          args:
            {{- if eq $part "node" }}
            - client
            - /kubernetes
            - csi
            {{- end }}
            - {{ $part }}
            - --endpoint={{ $sockets }}/{{ $part }}.sock
            {{- if eq $part "node" }}
            - --name={{ $.Release.Name }}
            - --node-id=$(NODE)
            - --node-gone=kubernetes.sh gone "$1"
            - --mounter={{ $sockets }}/mounter.sock
            - --register={{ $kubelet }}/plugins_registry/{{ $.Release.Name }}.sock
            {{- else }}
            - --cgroups=/cgroups
            - --status-file=/tmp/status
            {{- end }}
          {{- include "quarry.container" (list $ $values) | nindent 10 }}
          {{- if eq $part "mounter" }}
          readinessProbe:
            exec: {command: [sh, -c, cat /tmp/status && grep -qx ready /tmp/status]}
            initialDelaySeconds: 10
            periodSeconds: 3
            timeoutSeconds: 10
            failureThreshold: 2
          {{- end }}
          securityContext: {privileged: true, runAsNonRoot: false, runAsUser: 0, runAsGroup: 0}
          {{- include "quarry.mounts" $ | nindent 10 }}
            - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
            {{- if eq $part "mounter" }}
            - {name: cgroups, mountPath: /cgroups}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory}}
        - {name: secret, secret: {secretName: {{ $.Release.Name }}-csi}}
        - {name: kubelet, hostPath: {path: {{ $kubelet }}, type: Directory}}
        {{- if eq $part "mounter" }}
        - {name: cgroups, hostPath: {path: /sys/fs/cgroup, type: Directory}}
        - {name: data, hostPath: {path: /run/{{ $.Release.Name }}-mounter, type: DirectoryOrCreate}}
        {{- else }}
        - {name: data, emptyDir: {medium: Memory}}
        {{- end }}
{{- end }}
{{- end }}
