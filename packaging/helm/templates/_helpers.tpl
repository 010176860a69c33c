{{/* The labels of a component. Takes the root context and the component's name. */}}
{{- define "quarry.labels" -}}
{{- dict "app.kubernetes.io/name" "quarry" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/*
The fields of every pod. Takes the root context and the component's values. Service links would add variables that start
with QUARRY_. With --reuse-values, the values that an earlier chart lacked are missing, here and in other templates.
*/}}
{{- define "quarry.pod" -}}
{{- $values := last . | default dict }}
{{- $ := first . }}
{{- $ids := dict "runAsNonRoot" true "runAsUser" 10000 "runAsGroup" 10000 "fsGroup" 10000 "fsGroupChangePolicy" "OnRootMismatch" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
securityContext: {{ $.Values.podSecurityContext | default $ids | toJson }}
{{- range $key, $value := pick $values "priorityClassName" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "quarry.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The fields of every Quarry container, with the same arguments. The caller may extend the final list of variables. */}}
{{- define "quarry.container" -}}
{{- $values := last . | default dict }}
{{- $ := first . }}
{{- $domain := printf "%s-metaserver.%s.svc.%s" $.Release.Name $.Release.Namespace $.Values.clusterDomain }}
{{- $metaservers := list }}
{{- range until (int $.Values.metaserver.count) }}
{{- $metaservers = append $metaservers (printf "%d=%s-metaserver-%d.%s:7410" (add1 .) $.Release.Name . $domain) }}
{{- end -}}
image: {{ required "image is required: build one with scripts/package/image.sh" $.Values.image | trim | quote }}
command: [/bin/kubernetes.sh]
terminationMessagePolicy: FallbackToLogsOnError
resources: {{ $values.resources | default dict | toJson }}
env:
  - {name: QUARRY_CLUSTER, value: /data/client.toml}
  - {name: DOMAIN, value: {{ quote $domain }}}
  - {name: METASERVERS, value: {{ join "," $metaservers | quote }}}
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  {{- range $key, $value := $values.env }}
  {{- if kindIs "map" $value }}
  - {name: {{ quote $key }}, valueFrom: {{ toJson $value }}}
  {{- else }}
  - {name: {{ quote $key }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
  {{- end }}
  {{- end }}
{{- end }}

{{- define "quarry.mounts" -}}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tmp, mountPath: /tmp}
  - {name: secret, mountPath: /secret, readOnly: true}
{{- end }}

{{/* The volumes of a pod without state. Takes the root context and the suffix of its Secret. */}}
{{- define "quarry.volumes" -}}
volumes:
  - {name: data, emptyDir: {medium: Memory}}
  - {name: tmp, emptyDir: {medium: Memory}}
  - {name: secret, secret: {secretName: {{ (first .).Release.Name }}-{{ last . }}, optional: {{ eq (last .) "authority" }}}}
{{- end }}

{{/* The specification of a job that has the CA's key. Takes the root context and the arguments of its step. */}}
{{- define "quarry.job" -}}
{{- $ := first . }}
{{- $values := merge (deepCopy ($.Values.jobs | default dict)) (pick $.Values.metaserver "nodeSelector" "tolerations") -}}
backoffLimit: 2
template:
  metadata:
    labels: {{ include "quarry.labels" (list $ (index . 1)) }}
  spec:
    {{- include "quarry.pod" (list $ $values) | nindent 4 }}
    restartPolicy: Never
    serviceAccountName: {{ $.Release.Name }}-credentials
    containers:
      - name: quarry
        args: {{ rest . | toJson }}
        {{- include "quarry.container" (list $ $values) | nindent 8 }}
          - {name: RELEASE, value: {{ quote $.Release.Name }}}
          - {name: DATASERVERS, value: {{ quote $.Values.dataserver.count }}}
          - {name: REPLICAS, value: {{ quote $.Values.replicas }}}
          - {name: LEVEL_MAX, value: {{ index $.Chart.Annotations "quarry/feature-level" | quote }}}
          - {name: WAIT_FOR_REDUNDANCY, value: {{ toJson $.Values.waitForRedundancy | quote }}}
          {{- range list "metaserver" "dataserver" }}
          - {name: {{ upper . }}_TEMPLATE, value: {{ include "quarry.serverHash" (list $ .) | quote }}}
          {{- end }}
        {{- include "quarry.unprivileged" $ | nindent 8 }}
        {{- include "quarry.mounts" $ | nindent 8 }}
    {{- include "quarry.volumes" (list $ "authority") | nindent 4 }}
{{- end }}
