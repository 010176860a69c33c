{{- if gt (int .Values.replicas) (int .Values.dataserver.count) }}
{{- fail "replicas must not exceed dataserver.count" }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
{{- fail "the release name must start with a letter, and have at most 40 letters, digits and hyphens" }}
{{- end }}
{{- range $role := list "metaserver" "dataserver" }}
{{- $values := get $.Values $role }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- $labels := include "quarry.labels" (list $ $role) }}
{{- if and $.Values.csi.enabled (eq $values.storageClass $.Release.Name) }}
{{- fail (printf "%s.storageClass must not be Quarry's own class" $role) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  clusterIP: None
  # Metaservers become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: metrics, port: 9400}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  replicas: {{ $values.count }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "quarry.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      nodeSelector: {{ toJson $values.nodeSelector }}
      tolerations: {{ toJson $values.tolerations }}
      {{- if not $.Values.singleNode }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}
      {{- end }}
      containers:
        - name: quarry
          args: [{{ $role }}]
          {{- include "quarry.container" $ | nindent 10 }}
            {{- $defaults := dict "QUARRY_DASHBOARD_URL" "https://localhost:7443" }}
            {{- if eq $role "dataserver" }}
            {{- $defaults = dict "QUARRY_HOST" (ternary "$(POD)" "$(NODE)" $.Values.singleNode) }}
            - {name: REPLACE_DISK, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['replace-disk']"}}}
            {{- end }}
            {{- range $key, $value := mergeOverwrite $defaults $values.env }}
            - {name: {{ quote $key }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
            {{- end }}
          {{- include "quarry.unprivileged" $ | nindent 10 }}
          {{- include "quarry.mounts" $ | nindent 10 }}
          resources: {{ toJson $values.resources }}
          livenessProbe: {httpGet: {path: /healthz, port: 9400}, timeoutSeconds: 10, failureThreshold: 12}
          readinessProbe:
            {{- if eq $role "dataserver" }}
            exec: {command: [/bin/kubernetes.sh, ready]}
            {{- else }}
            httpGet: {path: /readyz, port: 9400}
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 20
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: secret, secret: {secretName: {{ $.Release.Name }}-{{ eq $role "dataserver" | ternary $role "authority" }}}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ $values.size }}}}
{{- end }}
