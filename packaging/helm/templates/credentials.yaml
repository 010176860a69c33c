{{- /* The jobs own the Secrets, so Helm can neither replace nor delete the CA. */}}
{{- $name := .Release.Name }}
{{- $hook := `{helm.sh/hook: "pre-install,pre-upgrade,pre-rollback", helm.sh/hook-weight: "-1"}` }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}-credentials, annotations: {{ $hook }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}-credentials, annotations: {{ $hook }}}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, patch]}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      {{- range list "authority" "admin" "csi" "gateway" "dataserver" }}
      - {{ $name }}-{{ . }}
      {{- end }}
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}-credentials, annotations: {{ $hook }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-credentials}
subjects: [{kind: ServiceAccount, name: {{ $name }}-credentials}]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-credentials
  annotations: {helm.sh/hook: "pre-install,pre-upgrade,pre-rollback"}
spec:
  # Argo CD would wait for the job without a limit.
  activeDeadlineSeconds: 3600
  # A refusal is final.
  podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [65]}}]}
  {{- include "quarry.job" (list . "credentials") | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: {{ $name }}-credentials}
spec:
  schedule: "@weekly"
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      {{- include "quarry.job" (list . "credentials" "renew") | nindent 6 }}
---
{{- $setup := include "quarry.job" (list . "setup") }}
apiVersion: batch/v1
kind: Job
# A job cannot be changed, so its name follows its contents.
metadata: {name: {{ $name }}-setup-{{ sha256sum $setup | trunc 8 }}}
spec:
  {{- $setup | nindent 2 }}
