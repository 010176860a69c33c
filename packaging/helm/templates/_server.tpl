{{/* The specification of a server's pod. Takes the root context and the role. */}}
{{- define "quarry.server" -}}
{{- $ := first . }}
{{- $role := last . }}
{{- $values := get $.Values $role | deepCopy }}
{{- /* The kubelet first evicts the pods that exceed their requests. */}}
{{- $memory := dict "resourceFieldRef" (dict "resource" "requests.memory" "divisor" "1Mi") }}
{{- $defaults := dict "QUARRY_DASHBOARD_URL" "https://localhost:7443" "QUARRY_MEMORY_MIB" $memory }}
{{- if eq $role "dataserver" }}
{{- $defaults = dict "QUARRY_HOST" (ternary "$(POD)" "$(NODE)" $.Values.singleNode) }}
{{- end }}
{{- $_ := set $values "env" (mergeOverwrite $defaults $values.env) }}
{{- include "quarry.pod" (list $ $values) }}
automountServiceAccountToken: false
{{- if not $.Values.singleNode }}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ include "quarry.labels" . }}}}
{{- end }}
containers:
  - name: quarry
    args: [{{ $role }}]
    {{- include "quarry.container" (list $ $values) | nindent 4 }}
      {{- if eq $role "dataserver" }}
      - {name: REPLACE_DISK, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['replace-disk']"}}}
      {{- end }}
    {{- include "quarry.unprivileged" $ | nindent 4 }}
    {{- include "quarry.mounts" $ | nindent 4 }}
      {{- if $values.checkpoints }}
      - {name: checkpoints, mountPath: /checkpoints}
      {{- end }}
    livenessProbe: {httpGet: {path: /healthz, port: 9400}, timeoutSeconds: 10, failureThreshold: 12}
    readinessProbe: {exec: {command: [/bin/kubernetes.sh, ready, {{ $role }}]}, periodSeconds: 5, timeoutSeconds: 40}
volumes:
  - {name: tmp, emptyDir: {}}
  # A server that has run before needs only its volume.
  - {name: secret, secret: {secretName: {{ $.Release.Name }}-{{ eq $role "dataserver" | ternary $role "authority" }}, optional: true}}
  {{- with $values.checkpoints }}
  - {{ set . "name" "checkpoints" | toJson }}
  {{- end }}
{{- end }}

{{/* Identifies that specification, so that the hook knows which pods an operation restarts. */}}
{{- define "quarry.serverHash" -}}
{{- include "quarry.server" . | fromYaml | toJson | sha256sum | trunc 16 }}
{{- end }}
