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
    metadata:
      labels: {{ set (fromJson $labels) "quarry/template" (include "quarry.serverHash" (list $ $role)) | toJson }}
    spec:
      {{- include "quarry.server" (list $ $role) | nindent 6 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ $values.size }}}}
{{- end }}
