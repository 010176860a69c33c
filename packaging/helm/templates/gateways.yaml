{{- $flags := dict "s3" (list "--allow-http" "--root=/buckets") "hdfs" (list "--host=$(NODE)") }}
{{- range $kind, $port := dict "s3" 9000 "hdfs" 8020 }}
{{- $values := get $.Values $kind }}
{{- $labels := include "quarry.labels" (list $ $kind) }}
{{- if $values.count }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $.Release.Name }}-{{ $kind }}, labels: {{ $labels }}}
spec:
  selector: {{ $labels }}
  ports: [{name: {{ $kind }}, port: {{ $port }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $.Release.Name }}-{{ $kind }}, labels: {{ $labels }}}
spec:
  replicas: {{ $values.count }}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "quarry.pod" (list $ $values) | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: quarry
          {{- $usual := list "client" "/buckets" "gateway" $kind (printf "--listen=[::]:%d" $port) "--metrics-listen=[::]:9400" }}
          args: {{ concat $usual (get $flags $kind) $values.args | toJson }}
          {{- include "quarry.container" (list $ $values) | nindent 10 }}
          {{- include "quarry.unprivileged" $ | nindent 10 }}
          {{- include "quarry.mounts" $ | nindent 10 }}
            {{- if $values.secret }}
            - {name: extra, mountPath: /extra, readOnly: true}
            {{- end }}
          readinessProbe: {httpGet: {path: /readyz, port: 9400}, periodSeconds: 5, timeoutSeconds: 10}
      {{- include "quarry.volumes" (list $ "gateway") | nindent 6 }}
        {{- with $values.secret }}
        - {name: extra, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
{{- end }}
{{- end }}
