{{- if not .Values.existingSecret }}
{{- $name := printf "%s-peers" (include "quorate.name" .) }}
{{- $current := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    # Like the volumes, the secret outlives the release.
    helm.sh/resource-policy: keep
data:
  secret: {{ dig "data" "secret" (randBytes 32 | sha256sum | b64enc) $current | quote }}
  root-password: {{ dig "data" "root-password" (randAlphaNum 32 | b64enc) $current | quote }}
{{- end }}
